#!/usr/bin/env bash
# After etcd is restored from a snapshot, a running Traefik keeps the routes from before and takes no new ones, and logs no error. Its watch
# connects again and asks for the revision after the last one that it saw. The restored store is behind that, and etcd accepts a watch from a
# future revision. Changes below that revision are never told: Traefik notices them only when one of its keys changes after the store has got there.
#
# Seen with Traefik 3.7.1 (conda-forge) and etcd 3.4.23 (Debian 12, amd64), for a snapshot with route a, and route b added 20 revisions later:
#   before the restore: a b
#   15 s after the restore and a new route c: a b
#   after 30 puts elsewhere: a b
#   after route c is written again: a c
#   errors in Traefik's log: 0
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ ${#servers[@]} = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download etcd-server=3.4.23-4+b4 etcd-client=3.4.23-4+b4 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
PATH=$folder/usr/bin:$PATH
etcd --version | sed --quiet 1p
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/programs" --channel conda-forge traefik=3.7.1 >installed

url=http://127.0.0.1:32379
etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:32380 >log 2>&1 &
servers+=($!)
curl --silent --fail --output health --retry 20 --retry-all-errors --retry-delay 1 $url/health

export ETCDCTL_ENDPOINTS=$url
start_traefik() {
    programs/bin/traefik --entrypoints.web.address=127.0.0.1:32381 --ping.manualrouting --providers.etcd.endpoints=127.0.0.1:32379 \
        --providers.providersthrottleduration=100ms --global.checknewversion=false >traefik.log 2>&1 &
    servers[1]=$!
    curl --silent --output answer --retry 20 --retry-all-errors --retry-delay 1 http://127.0.0.1:32381/
}
add_route() {
    printf '%s\n' "" "put traefik/http/routers/$1/rule Path(\`/$1\`)" "put traefik/http/routers/$1/service ping@internal" "" "" | etcdctl txn >answer
}
# Prints the routes that are served after the given number of seconds.
routes() {
    sleep "$1"
    for name in a b c; do
        if curl --silent --fail --output answer http://127.0.0.1:32381/$name; then echo $name; fi
    done | paste -s -d ' ' | grep . || echo none
}

add_route a
etcdctl snapshot save snapshot >answer 2>&1
start_traefik
[ "$(routes 3)" = a ]
for _ in {1..20}; do etcdctl put elsewhere x >answer; done
add_route b
before=$(routes 3)

kill "${servers[0]}"
wait "${servers[0]}" || true
etcdctl snapshot restore snapshot --data-dir restored >answer 2>&1
etcd --data-dir restored --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:32380 >log 2>&1 &
servers[0]=$!
curl --silent --fail --output health --retry 20 --retry-all-errors --retry-delay 1 $url/health
add_route c
after=$(routes 15)
for _ in {1..30}; do etcdctl put elsewhere x >answer; done
passed=$(routes 3)
add_route c
later=$(routes 3)
errors=$(grep -c ERR traefik.log || true)
echo "before the restore: $before"
echo "15 s after the restore and a new route c: $after"
echo "after 30 puts elsewhere: $passed"
echo "after route c is written again: $later"
echo "errors in Traefik's log: $errors"
[ "$before; $after; $passed; $later; $errors" = "a b; a b; a b; a c; 0" ] || { echo "this has changed" >&2; exit 1; }
