#!/usr/bin/env bash
# `keys_only` is described as leaving out the values of a range. etcd 3.7 also leaves out the leases, unless the range is sorted by value.
# Lease 0 means "none", so a program that lists keys to find those that never expire finds them all.
#
# Seen with etcd 3.7.4 (its Go module), for a key with lease 7:
#   plain: 7, keys only: 0, keys only and sorted by value: 7
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ ${#servers[@]} = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
printf 'module finding\ngo 1.26\n' >go.mod
go get go.etcd.io/etcd/server/v3@v3.7.4
go build -mod=mod -o etcd go.etcd.io/etcd/server/v3
./etcd --version | sed --quiet 1p

url=http://127.0.0.1:32379
./etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:32380 >log 2>&1 &
servers+=($!)
curl --silent --fail --output health --retry 60 --retry-all-errors --retry-delay 1 $url/health

call() { curl --silent --fail "$url/v3/$1" --data "{$2}"; }
lease() {
    call kv/range '"key": "YQ=="'"$1" | python3 -c 'import json, sys; print(json.load(sys.stdin)["kvs"][0].get("lease", 0))'
}
call lease/grant '"ID": 7, "TTL": 600' >granted
call kv/put '"key": "YQ==", "value": "YQ==", "lease": 7' >put

seen="plain: $(lease ''), keys only: $(lease ', "keys_only": true')"
seen+=", keys only and sorted by value: $(lease ', "keys_only": true, "sort_target": "VALUE"')"
echo "$seen"
[ "$seen" = "plain: 7, keys only: 0, keys only and sorted by value: 7" ] || { echo "this has changed" && exit 1; }
