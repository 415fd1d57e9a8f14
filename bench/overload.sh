#!/usr/bin/env bash
# Applies twice the peak load of a cluster on this machine, from several clients, for minutes.
# Measures the goodput, the wasted positions, the memory, and the recovery afterwards.
#
#   bench/overload.sh [SECONDS] [CLIENTS] [DEADLINE]
#
# It builds the program unless MILONGA names one.
set -eu
seconds=${1:-300} clients=${2:-8} deadline=${3:-10s}
cd "$(dirname "$0")/.."
source tests/runner/runner.sh
[ -n "${MILONGA:-}" ] || cargo build --quiet --profile dist -p milonga
milonga=${MILONGA:-$PWD/target/dist/milonga}
dir=$(mktemp -d "${TMPDIR:-/var/tmp}/milonga-overload-XXXXXX")
trap '"$RUNNER" stop; rm -rf "$dir"' EXIT
serve_log "$dir" "$milonga"

end() { "$milonga" cluster status -o json | grep -o '"end":[0-9]*' | head -n 1 | cut -d: -f2; }
# Sums a field of all reports.
sum() { sed "s/.*\"$1\":\([0-9]*\).*/\1/" "$dir"/report-* | awk '{ sum += $1 } END { printf "%d", sum }'; }
memory() {
    "$RUNNER" list | while read -r name process _; do
        echo "$name: $(awk '/^VmRSS/ { print int($2 / 1024) }' "/proc/$process/status") MiB"
    done | paste -sd, -
}
# Runs each client in its own process. Arguments: options of `bench append`.
load() {
    rm -f "$dir"/report-*
    started=
    for client in $(seq "$clients"); do
        "$milonga" bench append --rounds 1 --baseline false --output json "$@" >"$dir/report-$client" &
        started="$started $!"
    done
    for process in $started; do wait "$process"; done
}
# Trims all but the newest records, so that the disk does not fill up.
trim() {
    while sleep 5; do
        upto=$(($(end) - 20000000))
        if [ "$upto" -gt 0 ]; then "$milonga" log trim --force "$upto" >/dev/null 2>"$dir/trim" || cat "$dir/trim"; fi
    done
}
quiet() { "$milonga" bench append --concurrency 64 --rounds 1 --seconds 1s --warm-up 0s --baseline false; }

quiet
load --concurrency 2048 --seconds 10s
peak=$(($(sum ops) / 10))
echo "peak: $peak appends/s by $clients clients; memory: $(memory)"

before=$(end)
trim &
trimming=$!
load --concurrency 16384 --rate $((peak * 2 / clients)) --seconds "${seconds}s" --deadline "$deadline"
kill "$trimming"
goodput=$(($(sum ops) / seconds)) positions=$(($(end) - before)) appended=$(sum ops_in_all)
echo "asked for $((peak * 2)) appends/s over $seconds s: $goodput/s done ($((goodput * 100 / peak)) % of the peak), $(sum errors) failed"
echo "$positions positions taken, $((positions - appended)) of them without a record that was acknowledged; memory: $(memory)"
for _ in 1 2 3 4 5; do quiet; done
