#!/usr/bin/env bash
# Two PostgreSQL servers under Patroni. The leader dies together with a front end, a sequencer and a
# log unit: the replica must take over with the data. Both log in as a user that may use only their keys.
set -euo pipefail

skip() {
    echo "skipped: patroni: $*"
    exit 77
}

postgres_bin=$(find /usr/lib/postgresql -name postgres -path '*/bin/*' 2>/dev/null | sort -V | tail -n 1)
[ -n "$postgres_bin" ] || skip "no PostgreSQL in /usr/lib/postgresql"
postgres_bin=$(dirname "$postgres_bin")
as_user=()
if [ "$(id -u)" = 0 ]; then
    id postgres >/dev/null 2>&1 || skip "no user postgres"
    as_user=(setpriv --reuid postgres --regid postgres --clear-groups env "HOME=$WORK/patroni")
fi
patroni=$WORK/python/bin/patroni
"${as_user[@]}" "$patroni" --version || skip "the user postgres cannot run $patroni"
"$postgres_bin/postgres" --version

dir=$WORK/patroni
mkdir -p "$dir"
chmod 755 "$dir"
cd "$dir"
# shellcheck disable=SC2046 # Four ports.
set -- $(free_ports.sh 4)
rest=("" "$1" "$2") sql=("" "$3" "$4") pids=("" "" "")

kill_server() { # number: Patroni and its PostgreSQL, at once
    local postmaster
    postmaster=$(head -n 1 "$dir/$1/data/postmaster.pid" 2>/dev/null) || true
    # shellcheck disable=SC2086 # There may be none.
    kill -KILL ${pids[$1]} $postmaster 2>/dev/null || true
    pids[$1]=
}
stop_servers() { # Patroni stops its PostgreSQL.
    # shellcheck disable=SC2048,SC2086 # One or two.
    kill ${pids[*]} 2>/dev/null || true
    wait
}
auth() { # path, request, token: prints the token of the answer, if it has one
    python3 -c '
import json, sys, urllib.request
request = urllib.request.Request(sys.argv[1], sys.argv[2].encode(), {"Authorization": sys.argv[3]})
print(json.load(urllib.request.urlopen(request, timeout=60)).get("token", ""), end="")' \
        "http://127.0.0.1:$PORT_1/v3/auth/$1" "$2" "${3:-}"
}
root='{"name": "root", "password": "of-root"}'
remove_users() { # Later clients use the same cluster.
    front_end.sh start 1
    auth disable '{}' "$(auth authenticate "$root")"
    for user in root patroni; do auth user/delete "{\"name\": \"$user\"}"; done
    auth role/delete '{"role": "patroni"}'
}
trap 'stop_servers; remove_users' EXIT

keys="\"key\": \"$(printf /service/clients/ | base64)\", \"range_end\": \"$(printf /service/clients0 | base64)\""
auth role/add '{"name": "patroni"}'
auth role/grant "{\"name\": \"patroni\", \"perm\": {\"permType\": \"READWRITE\", $keys}}"
auth user/add "$root"
auth user/add '{"name": "patroni", "password": "of-patroni"}'
for user in root patroni; do auth user/grant "{\"user\": \"$user\", \"role\": \"$user\"}"; done
auth enable '{}'

start_server() { # number
    mkdir -p "$1"
    cat >"$1/patroni.yml" <<END
scope: clients
name: server-$1
restapi: {listen: "127.0.0.1:${rest[$1]}", connect_address: "127.0.0.1:${rest[$1]}"}
etcd3: {hosts: ["127.0.0.1:$PORT_1", "127.0.0.1:$PORT_2"], username: patroni, password: of-patroni}
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 5}
  initdb: [{encoding: UTF8}, data-checksums]
  pg_hba: ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"]
postgresql:
  listen: "127.0.0.1:${sql[$1]}"
  connect_address: "127.0.0.1:${sql[$1]}"
  data_dir: $dir/$1/data
  bin_dir: $postgres_bin
  pgpass: $dir/$1/pgpass
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  parameters: {unix_socket_directories: "$dir/$1"}
END
    [ "$(id -u)" != 0 ] || chown -R postgres "$1"
    "${as_user[@]}" "$patroni" "$1/patroni.yml" >"$1.log" 2>&1 &
    pids[$1]=$!
}
query() { # number, statement
    "$postgres_bin/psql" -h 127.0.0.1 -p "${sql[$1]}" -U postgres -Atqc "$2" postgres 2>&1
}
is() { # wanted output, command...
    [ "$("${@:2}")" = "$1" ]
}
wait_until() { # seconds, what, command...: as wait_for.sh, for functions
    local end=$((SECONDS + $1)) what=$2
    shift 2
    echo "waiting for $what"
    until "$@"; do
        if [ "$SECONDS" -ge "$end" ]; then
            echo "timeout: $what"
            tail -n 15 "$dir"/?.log
            exit 1
        fi
        sleep 0.2
    done
}
# The time of its last answer from a front end, in whole seconds.
seen_at() { python3 -c '
import json, sys, urllib.request
print(json.load(urllib.request.urlopen(sys.argv[1]))["dcs_last_seen"])' "http://127.0.0.1:${rest[$1]}/patroni"; }
has_seen_after() { [ "$(seen_at "$1")" -gt "$2" ]; }

start_server 1
wait_until 60 "the first leader" is f query 1 'select pg_is_in_recovery()'
start_server 2
wait_until 60 "the replica" is t query 2 'select pg_is_in_recovery()'
query 1 "create table colours (name text); insert into colours values ('red')"
wait_until 30 "the row at the replica" is red query 2 'select name from colours'

kill_server 1
front_end.sh kill 1
[ "$SERVERS" != separate ] || "$MILONGA" dev restart unit-1 --kill --dir "$WORK/cluster"
wait_until 90 "the next leader" is f query 2 'select pg_is_in_recovery()'
is red query 2 'select name from colours'
query 2 "insert into colours values ('blue')"

echo "the old leader comes back, and the other front end dies"
front_end.sh start 1
front_end.sh kill 2
killed_at=$(date +%s)
start_server 1
wait_until 60 "the leader at front end 1" has_seen_after 2 "$((killed_at + 1))"
wait_until 90 "the old leader as a replica" is $'red\nblue' query 1 'select name from colours'
is t query 1 'select pg_is_in_recovery()'
is f query 2 'select pg_is_in_recovery()'
