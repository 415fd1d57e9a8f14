#!/usr/bin/env bash
# Runs the usual work on a temporary cluster, for the profile that `optimise.sh` gives the compiler:
#
#   deploy/release/train.sh MILONGA_BINARY
#
# The compiler makes code that does not run here small instead of fast, so each path whose speed
# matters needs a line. Needs curl, h2load and kcat.
set -euo pipefail
MILONGA=$(realpath "$1")
source "$(dirname "$0")/../../tests/runner/runner.sh"
PATH=$(realpath "$(dirname "$0")/../../tests/clients"):$PATH
folder=$(mktemp -d)

clean_up() {
    "$RUNNER" stop || true
    for job in $(jobs -pr); do kill "$job" 2>/dev/null || true; done
    rm -rf "$folder"
}
trap clean_up EXIT
trap 'exit 130' INT TERM
cd "$folder"
export MILONGA_CLUSTER=$folder/machines/cluster/milonga.toml

milonga() { "$MILONGA" --deadline 5m "$@" >/dev/null; }

mapfile -t ports < <(free_ports.sh 3)
etcd=127.0.0.1:${ports[0]} kafka=127.0.0.1:${ports[1]} console=127.0.0.1:${ports[2]}
serve_cluster machines "$MILONGA" -- "--etcd $etcd --kafka $kafka --console $console" '' '--name old'

echo "training: the log and objects" >&2
# Later steps copy, back up and read these records.
export MILONGA_BENCH_KEEP=1
milonga bench append --baseline=false --records 2000 -c 1
milonga bench append --baseline=false --records 100000 -c 256
milonga bench append --baseline=false --records 5000 -c 64 --size 4096 --streams 8
milonga bench read --records 50000
milonga bench follow --among 100000
milonga bench kv --records 100000 --writes 30
milonga bench txn --records 20000
milonga bench playback --updates 100000 --from-snapshot

echo "training: etcd" >&2
grpc() { # method, message of under 256 bytes, options of h2load...
    printf '%b' "$2" >message
    { printf '%b' "\\0\\0\\0\\0\\x$(printf %02x "$(wc -c <message)")" && cat message; } >request
    h2load -d request -H 'content-type: application/grpc' -H 'te: trailers' "${@:3}" \
        "http://$etcd/etcdserverpb.KV/$1" | grep ' 0 failed, 0 errored' >/dev/null
}
value='\x12\x64'$(printf %0100d 0)
for load in '-n 2000 -c 1 -m 1' '-n 20000 -c 32 -m 1' '-n 100000 -c 1 -m 128'; do
    # shellcheck disable=SC2086 # Several options.
    grpc Put "\\x0a\\x01a$value" $load && grpc Range '\x0a\x01a' $load || exit
done
grpc Txn "\\x0a\\x05\\x08\\x01\\x1a\\x01a\\x12\\x6b\\x12\\x69\\x0a\\x01a$value" -n 20000 -m 64
for key in $(seq 1000); do
    printf 'next\nurl = %s/v3/kv/put\ndata = {"key":"a2V5%04d","value":"%0100d"}\n' "$etcd" "$key" 0
done | tail -n +2 | curl --silent --show-error --fail --config - >/dev/null
grpc Range '\x0a\x01k\x12\x01l' -n 500 -m 4
for watcher in 1 2 3 4; do
    curl -sN "$etcd/v3/watch" -d '{"create_request": {"key": "Yg=="}}' >"watch-$watcher" &
    wait_for.sh 60 "a watch" grep -qs created "watch-$watcher"
done
grpc Put "\\x0a\\x01b$value" -n 20000 -m 8
# h2load takes an error of gRPC for a success.
curl --silent --fail "$etcd/metrics" >metrics
if grep '^milonga_etcd_request_duration_seconds_count.*code="[^O]' metrics >&2; then exit 1; fi
grep -q 'KV/Txn".* 20000$' metrics

echo "training: Kafka" >&2
seq -f %0100g 500000 | kcat -b "$kafka" -t large -P -X batch.num.messages=200
seq -f %0100g 5000 | kcat -b "$kafka" -t small -P -X batch.num.messages=1
kcat -b "$kafka" -G group -o beginning -e -q large small >/dev/null

echo "training: the console" >&2
for query in keys timeline 'records?topic=large&search=absent'; do
    curl --silent --show-error --fail --retry 10 "$console/api/$query" >/dev/null
done

echo "training: maintenance" >&2
milonga retain --once
"$RUNNER" terminate 2
"$RUNNER" start 2
"$RUNNER" start 4 -- --join "$("$MILONGA" node token)"
milonga bench append --baseline=false --records 20000 -c 256
milonga node remove old
"$RUNNER" wait 3 >/dev/null
milonga cluster verify
milonga cluster backup backup
milonga log read 0..20000
# A process writes its profile only if it exits by itself.
for machine in 1 2 4; do "$RUNNER" terminate "$machine"; done
"$RUNNER" stop

echo "training: separate servers, whose log units commit in another way" >&2
SERVERS=separate serve_log restored "$MILONGA" --restore backup
milonga bench append --baseline=false --records 2000 -c 1
milonga bench append --baseline=false --records 50000 -c 256
