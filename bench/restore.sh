#!/usr/bin/env bash
# Times the restores of two builds in turns, each from its own backup of equal data in a folder.
#
#   bench/restore.sh NEW OLD [--megabytes 1900] [--record-bytes 1024] [--rounds 3] [-- FLAGS]
#
# A restore is timed until all copies exist. FLAGS are for `start`. The files are in
# $TMPDIR, which needs room for two backups and one cluster with all its replicas.
set -euo pipefail

[ $# -ge 2 ] || {
    sed -n '2,7s/^# \?//p' "$0" >&2
    exit 2
}
declare -A programs=([new]=$(realpath "$1") [old]=$(realpath "$2"))
shift 2
megabytes=1900 record_bytes=1024 rounds=3
while [ $# -gt 0 ]; do
    case $1 in
    --megabytes) megabytes=$2 ;;
    --record-bytes) record_bytes=$2 ;;
    --rounds) rounds=$2 ;;
    --)
        shift
        break
        ;;
    *)
        echo "unknown option $1" >&2
        exit 2
        ;;
    esac
    shift 2
done
shape=("$@")

source "$(dirname "$0")/../tests/runner/runner.sh"
home=$(mktemp -d)
trap 'stop; rm -rf "$home"' EXIT

start() { serve_log "$home/cluster" "$@" "${shape[@]}"; }

stop() {
    [ ! -d "$home/cluster" ] || "$RUNNER" stop || true
    rm -rf "$home/cluster"
}

batch=$((record_bytes > 65536 ? 1 : 65536 / record_bytes))
for build in new old; do
    start "${programs[$build]}"
    MILONGA_BENCH_KEEP=1 "${programs[$build]}" bench append --baseline false --rounds 1 --warm-up 0s --concurrency 16 --streams 8 \
        --size "$record_bytes" --batch "$batch" --records $((megabytes * 1000000 / record_bytes / batch)) >/dev/null
    "${programs[$build]}" cluster backup "$home/$build"
    stop
done

for round in $(seq "$rounds"); do
    for build in new old; do
        sync
        began=$(date +%s%3N)
        start "${programs[$build]}" --restore "$home/$build"
        echo $(($(date +%s%3N) - began)) >>"$home/$build.ms"
        echo "round $round, $build: $(tail -1 "$home/$build.ms") ms, end $("${programs[$build]}" log end)"
        stop
    done
done

median() { sort -n "$home/$1.ms" | sed -n "$(((rounds + 1) / 2))p"; }
awk -v new="$(median new)" -v old="$(median old)" -v data="$megabytes MB in records of $record_bytes bytes" \
    'BEGIN { printf "%s: new %.1f s, old %.1f s, %.1f times as fast\n", data, new / 1000, old / 1000, old / new }'
