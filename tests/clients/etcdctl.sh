#!/usr/bin/env bash
# Every command of etcdctl that people use, and a watch that outlives both front ends in turn:
# etcdctl.sh VERSION FOLDER_OF_ETCDCTL
set -euo pipefail

chmod +x "$2"/*
export PATH=$2:$PATH
export ETCDCTL_ENDPOINTS=127.0.0.1:$PORT_1,127.0.0.1:$PORT_2
dir=$WORK/etcdctl_$1
mkdir "$dir"
cd "$dir"
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT

fail() {
    echo "$*" >&2
    exit 1
}
expect() { # wanted output, command...
    local wanted=$1 got
    shift
    echo "$*"
    got=$("$@" 2>&1) || true
    # shellcheck disable=SC2053 # The wanted output is a pattern.
    [[ $got == $wanted ]] || fail "expected: $wanted"$'\n'"printed: $got"
}
# All keys with their revisions, without what names the server.
all_keys() { etcdctl get "" --prefix -w fields "$@" | sed '1,2d;4d'; }
revision() { etcdctl get fruit -w json | grep -o '"revision":[0-9]*' | cut -d: -f2; }
lines() { [ "$(wc -l <"$1")" -ge "$2" ]; }
export -f lines

expect "etcdctl version: $1.*" etcdctl version
expect OK etcdctl put fruit/apple red
expect $'*fruit/apple\nred' etcdctl --user root:unknown get fruit/apple
expect OK etcdctl put fruit/banana yellow
expect OK etcdctl put fruit/cherry red
expect $'fruit/banana\nyellow' etcdctl get fruit/banana
expect $'fruit/apple\n\nfruit/banana\n\nfruit/cherry' etcdctl get --prefix --keys-only fruit/
expect $'fruit/cherry' etcdctl get --prefix fruit/ --keys-only --limit 1 --order DESCEND
# These reads may be old, for a moment.
wait_for.sh 10 "a serializable read" bash -c 'etcdctl get fruit/cherry --consistency s | grep -q red'
old=$(revision)
expect 2 etcdctl del fruit/a fruit/c
expect $'fruit/apple\nred' etcdctl get fruit/apple --rev "$old"

echo txn
txn() { printf 'value("fruit/cherry") = "%s"\n\nput fruit/cherry %s\n\nget fruit/cherry\n\n' "$1" "$2" | etcdctl txn; }
expect $'SUCCESS\n\nOK' txn red black
expect $'FAILURE\n\nfruit/cherry\nblack' txn red white

echo lease
grant() { etcdctl lease grant "$1" | cut -d' ' -f2; }
lease=$(grant 100)
expect OK etcdctl put worker here --lease "$lease"
expect "*$lease*" etcdctl lease list
expect "*attached keys(*worker*)" etcdctl lease timetolive "$lease" --keys
expect "lease $lease keepalived with TTL(100)" etcdctl lease keep-alive --once "$lease"
expect "lease $lease revoked" etcdctl lease revoke "$lease"
expect "" etcdctl get worker
lease=$(grant 2)
etcdctl put worker here --lease "$lease"
is_expired() { [ -z "$(etcdctl get worker)" ]; }
export -f is_expired
wait_for.sh 20 "the end of a lease" bash -c is_expired

echo compact
expect "compacted revision $old" etcdctl compact "$old"
expect "*required revision has been compacted*" etcdctl get fruit/apple --rev $((old - 1))
expect $'fruit/apple\nred' etcdctl get fruit/apple --rev "$old"
expect "*required revision has been compacted*" etcdctl watch fruit/apple --rev 1

echo watch
# Each front end dies once, so the watch loses its own. A put that was cut off is repeated: the
# key comes twice then, but never out of order.
: >watched
etcdctl watch --prefix number/ --rev "$(revision)" >watched &
put_numbers() { # from, to
    local number
    for number in $(seq -f %03g "$1" "$2"); do
        wait_for.sh 30 "a put" etcdctl put "number/$number" x --command-timeout 2s >>puts 2>&1
    done
}
put_numbers 1 15 &
writer=$!
wait_for.sh 30 "a few events" bash -c 'lines watched 12'
front_end.sh kill 1
wait "$writer"
put_numbers 16 20
front_end.sh start 1
put_numbers 21 35 &
writer=$!
wait_for.sh 60 "events without front end 1" bash -c 'lines watched 72'
front_end.sh kill 2
wait "$writer"
put_numbers 36 40
wait_for.sh 60 "the last event" grep -q number/040 watched
front_end.sh start 2
grep number/ watched | uniq | cmp - <(seq -f number/%03g 40)

echo lock
# The folder exists while a holder works; a second holder could not create it.
holders=()
for _ in 1 2 3 4 5; do
    etcdctl lock backup -- bash -c 'mkdir held && etcdctl put backup done && rmdir held' >>locks &
    holders+=($!)
done
for holder in "${holders[@]}"; do wait "$holder" || fail "two held the lock"; done

echo elect
ETCDCTL_ENDPOINTS=127.0.0.1:$PORT_1 etcdctl elect chief anna >leader_1 &
anna=$!
wait_for.sh 30 "the first leader" grep -q anna leader_1
ETCDCTL_ENDPOINTS=127.0.0.1:$PORT_2 etcdctl elect chief berta >leader_2 &
berta=$!
has_two() { [ "$(etcdctl get --prefix chief/ --keys-only | grep -c chief)" = 2 ]; }
export -f has_two
wait_for.sh 30 "the second candidate" bash -c has_two
[ ! -s leader_2 ] || fail "two leaders"
kill -INT "$anna"
wait_for.sh 30 "the second leader" grep -q berta leader_2
kill -INT "$berta"
wait "$berta" || true

echo cluster
expect "*is healthy*is healthy*" etcdctl endpoint health
expect "*$PORT_1, *$PORT_2, *" etcdctl endpoint status
[ "$1" = 3.4 ] || expect "*Status: false*" etcdctl auth status
expect "*started*:$PORT_1*" etcdctl member list
expect "*started*:$PORT_2*" etcdctl member list
expect "" etcdctl alarm list
expect "Finished defrag*Finished defrag*" etcdctl defrag
[ "$(etcdctl endpoint hashkv | cut -d' ' -f2 | uniq | wc -l)" = 1 ] || fail "front ends differ"

certs=$WORK/cluster/certs
tls=(--cacert "$certs/ca.pem" --cert "$certs/writer.pem" --key "$certs/writer.key")
move_from_etcd() ( # folder of an etcd and of its keys here, command that it gets first...
    trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
    { read -r port && read -r tls_port; } < <(free_ports.sh 2)
    export ETCDCTL_ENDPOINTS=http://127.0.0.1:$port
    etcd --data-dir "$1" --listen-client-urls "$ETCDCTL_ENDPOINTS" --advertise-client-urls "$ETCDCTL_ENDPOINTS" \
        --listen-peer-urls http://127.0.0.1:0 >"$1.log" 2>&1 &
    wait_for.sh 30 "etcd" etcdctl endpoint health
    etcdctl "${@:2}"
    etcdctl snapshot save "$1.db"
    all_keys >"$1.keys"
    export ETCDCTL_ENDPOINTS=https://localhost:$tls_port
    front=("$MILONGA" --cluster "$WORK/cluster/front.toml" etcd --keyspace "$1")
    "${front[@]}" --import "$1.db" --keep-revisions
    "${front[@]}" --listen "127.0.0.1:$tls_port" --tls >"$1.log" 2>&1 &
    wait_for.sh 30 "the front end" etcdctl "${tls[@]}" endpoint health
    all_keys "${tls[@]}" | cmp - "$1.keys"
)

echo snapshot # An etcd that starts with it has the same keys.
etcdctl put worker here --lease "$(grant 1000)"
ETCDCTL_ENDPOINTS=127.0.0.1:$PORT_1 etcdctl snapshot save saved.db
tool=$(command -v etcdutl || echo etcdctl) # Version 3.4 has one program for both.
"$tool" snapshot status saved.db
"$tool" snapshot restore saved.db --data-dir restored
if [ -x "$2/etcd" ]; then # Only one package brings the server.
    "$MILONGA" certs issue --dir "$certs" --role trusted --name front --host localhost
    sed "s/admin[.]/front./" "$WORK/cluster/milonga.toml" >"$WORK/cluster/front.toml"
    move_from_etcd restored get colour
    all_keys | cmp - restored.keys
    move_from_etcd few put colour red # They are in the database in another way.
fi

echo quota # etcd's way out: delete, compact, and disarm.
(
    trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
    ETCDCTL_ENDPOINTS=127.0.0.1:$(free_ports.sh 1)
    export ETCDCTL_ENDPOINTS
    "$MILONGA" --cluster "$WORK/cluster/milonga.toml" etcd --listen "$ETCDCTL_ENDPOINTS" \
        --keyspace "small_$1" --quota 1KiB >small.log 2>&1 &
    wait_for.sh 30 "a front end" etcdctl endpoint health
    expect OK etcdctl put large "$(printf %01100d 0)"
    expect "*database space exceeded" etcdctl put fruit none
    expect "memberID:* alarm:NOSPACE*" etcdctl alarm list
    expect 1 etcdctl del large
    expect "compacted revision 3" etcdctl compact 3
    expect "" etcdctl alarm disarm
    expect OK etcdctl put fruit none
)

echo check
# Its verdicts on speed depend on what else the machine does, so they are only printed. No request may fail.
ETCDCTL_ENDPOINTS=127.0.0.1:$PORT_1 etcdctl check perf --load=m >perf 2>&1 || true
grep -q 'Throughput.* writes/s' perf || fail "check perf did not finish: $(tail -n 1 perf)"
grep -Eo '(PASS|FAIL|Slowest|Stddev).*' perf
! grep -q 'too many errors' perf || fail "check perf got errors"
