#!/usr/bin/env bash
# A write to Consul that leaves a key's value as it is does not advance its index, unlike a write to etcd or ZooKeeper. So a check-and-set that
# writes back what it has read claims nothing: any number of clients succeed with the same index, and a real change with that index succeeds
# after them. And writing a key again to wake its watchers wakes none.
#
# Seen with Consul 1.7.3 (conda-forge), for a key with the value "old" and four check-and-set writes with the index that it had at first:
#   writes of old, old, new, newer: true true true false
#   a blocking query of 3 s during a write of the same value: ends at its time limit, with the same index
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ ${#servers[@]} = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/programs" --channel conda-forge consul=1.7.3 >installed
programs/bin/consul version | sed --quiet 1p

programs/bin/consul agent -dev -bind 127.0.0.1 -http-port 32500 -dns-port -1 -grpc-port -1 -serf-lan-port 32501 -serf-wan-port -1 -server-port 32502 \
    -hcl 'disable_update_check = true' >log 2>&1 &
servers+=($!)
url=http://127.0.0.1:32500/v1/kv/key
curl --silent --fail --output answer --retry 20 --retry-all-errors --retry-delay 1 --request PUT --data old $url
put() { curl --silent --fail --request PUT --data "$1" "$url?${2:-}" | grep -o '[a-z]*'; }
index() { curl --silent --fail "$url?${1:-}" | grep ModifyIndex | grep -o '[0-9]*'; }

first=$(index)
answers=$(for value in old old new newer; do put $value "cas=$first"; done | paste -s -d ' ')
echo "writes of old, old, new, newer: $answers"

current=$(index)
began=$SECONDS
index "index=$current&wait=3s" >watched &
sleep 0.5
put new >answer
wait $!
watch=woken
if [ $((SECONDS - began)) -ge 3 ] && [ "$(cat watched)" = "$current" ]; then watch="ends at its time limit, with the same index"; fi
echo "a blocking query of 3 s during a write of the same value: $watch"
[ "$answers" = "true true true false" ] && [ "$watch" != woken ] || { echo "this has changed" >&2; exit 1; }
