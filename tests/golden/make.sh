#!/usr/bin/env bash
# Has a build of milonga write every kind of file, and say what it reads in them: what later builds must read alike, for ever.
#
#   tests/golden/make.sh path/to/milonga tests/golden/NAME
#
# Files are mostly zeros at their ends; those are left out, and their lengths noted in `lengths`.
set -euo pipefail

milonga=$(realpath "$1")
mkdir "$2"
to=$(realpath "$2")
work=$(mktemp -d)
cd "$work"
unset MILONGA_CLUSTER
m() { "$milonga" "$@" >/dev/null; }

start() { # arguments
    "$milonga" dev "$@" >started 2>&1 &
    until grep -q '^ready' started; do sleep 0.1; done
}
stop() {
    kill -INT $!
    wait $! || true
}

set -m # So that the interrupt is not ignored.
start --chains 2 --replicas 1 --layout-servers 1 --standbys 0 --spares 0
m log append hello
seq -f 'order %g' 5 | m log append --stream orders --lines -
m kv put colour red
m kv put size 7 --idempotency-key first
m kv cas colour --expect red --new blue
m kv put 7 blue --map orders
cat >order.json <<'END'
{"if": [{"key": "colour", "value": "blue"}],
 "then": [{"put": {"key": "colour", "value": "sold"}}, {"put": {"key": "8", "value": "sold", "map": "orders"}}],
 "else": [{"get": {"key": "colour"}}]}
END
m kv txn -f order.json --idempotency-key order-7
m kv snapshot
m kv snapshot --map orders
m kv put after snapshot
m kv delete size
lease=$("$milonga" kv lease grant --ttl 36500d)
m kv put worker here --lease "$lease"
m lock acquire backup --owner host-1
m kv values --in-log-from 1KiB --map images
head -c 2000 /dev/zero | tr '\0' x >large
m kv put large --file large --map images
timeout -s INT 2 "$milonga" log follow --from 0 --stream orders --cursor billing >/dev/null || true
seq 3 | m log append --stream scratch --lines -
m cluster backup backup
m log append late --stream scratch
m stream delete scratch
m cluster backup backup
stop

keep() { # directory, name
    (cd "$1" && find . -type f ! -name '*.spare' ! -name '*.lock' | cut -c3- | sort) | while read -r file; do
        mkdir -p "$(dirname "$to/$2/$file")"
        perl -0777 -pe 's/\0+\z//' "$1/$file" >"$to/$2/$file"
        echo "$2/$file $(stat -c %s "$1/$file")" >>"$to/lengths"
    done
}
keep backup backup
keep milonga-dev/unit-1 unit-1
keep milonga-dev/layout-1 layout-1

start --dir again --restore backup
export MILONGA_CLUSTER=$work/again/milonga.toml
end=$("$milonga" inspect backup -o json | grep -o '"end":[0-9]*' | cut -d: -f2)
while read -r asked; do
    echo "\$ $asked"
    # shellcheck disable=SC2086
    "$milonga" $asked
done >"$to/said" <<END
log read 0..$end -o json
kv export
kv export --map orders
kv export --map images
object list -o json
cursor list -o json
END
stop
rm -r "$work"
echo "$to, up to position $end"
