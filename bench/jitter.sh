#!/bin/bash
# Checks that short stalls remove no server. A local cluster takes light appends, while about once a
# second a random machine is stopped for 5 to 200 ms. Prints the terms and removals, and fails on
# any, or on a failed append.
#
#   bench/jitter.sh [--hogs N] MILONGA [MINUTES]
#
# MINUTES is 60 by default. `--hogs` adds N processes that use all the processor time they get.
set -euo pipefail
hogs=0
if [ "${1:-}" = --hogs ] && [ $# -ge 2 ]; then
    hogs=$2
    shift 2
fi
milonga=${1:-} minutes=${2:-60}
if ! [[ -n $milonga && $# -le 2 && $hogs =~ ^[0-9]+$ && $minutes =~ ^[1-9][0-9]*$ ]]; then
    echo "usage: $0 [--hogs N] MILONGA [MINUTES]" >&2
    exit 2
fi
source "$(dirname "$0")/../tests/runner/runner.sh"
dir=$(mktemp -d "${TMPDIR:-/var/tmp}/milonga-jitter-XXXXXX")
servers=()
finish() {
    status=$?
    kill -CONT "${servers[@]}" 2>/dev/null || true
    "$RUNNER" --dir "$dir" stop || status=1
    for job in $(jobs -pr); do kill "$job" 2>/dev/null || true; done
    wait
    if [ "$status" = 0 ]; then rm -rf "$dir"; else echo "failed; the cluster and its logs are in $dir" >&2; fi
}
trap finish EXIT
trap 'exit 130' INT TERM

serve_log "$dir" "$milonga"
mapfile -t servers < <("$RUNNER" list | cut -d' ' -f2)
term() { "$milonga" cluster status -o json | grep -o '"term":[0-9]*' | cut -d: -f2 | sort -n | tail -n 1 || true; }
before=$(term)

for _ in $(seq "$hogs"); do sh -c 'while :; do :; done' & done
timeout "$((minutes + 2))m" "$milonga" bench append --rate 20 --concurrency 8 --rounds 1 --seconds "${minutes}m" \
    --baseline false -o json >"$dir/report" &
appends=$!
stops=0
while kill -0 "$appends" 2>/dev/null; do
    server=${servers[RANDOM % ${#servers[@]}]}
    printf -v length '0.%03d' $((5 + RANDOM % 196))
    kill -STOP "$server"
    sleep "$length"
    kill -CONT "$server"
    stops=$((stops + 1))
    sleep "0.$((700 + RANDOM % 300))"
done

# Each removal is a term, whose line names the server and the reason.
"$milonga" cluster layouts
after=$(term)
terms=$((${after:?no status} - ${before:?no status}))
echo "$stops stops in $minutes min beside $hogs hogs: $terms new terms"
wait "$appends"
grep -oE '"(ops|errors|unknown)":[0-9]+' "$dir/report" | paste -sd' ' -
[ "$terms" = 0 ] && ! grep -qE '"(errors|unknown)":[1-9]' "$dir/report"
