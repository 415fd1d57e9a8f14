#!/usr/bin/env bash
# Through etcd's gRPC proxy, a serializable read returns a key whose lease has ended, even if every request went through that one proxy. Such a read
# may lag on a member for a moment, but the proxy answers from a cache that learns nothing of leases and has no time limit. So a dead service
# stays registered for those readers. An ordinary (linearizable) read of the same range renews the entry, and so hides the fault from a
# person who looks with `etcdctl get`.
#
# Seen with etcd 3.4.23 (Debian 12, amd64; 3.5.1 does the same for a revoked lease), 10 s after a key with a lease of 3 s has expired:
#   serializable, from the member: absent
#   serializable, from the proxy: alive
#   linearizable, from the proxy: absent
#   serializable, from the proxy again: absent
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ ${#servers[@]} = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download etcd-server=3.4.23-4+b4 etcd-client=3.4.23-4+b4 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
PATH=$folder/usr/bin:$PATH
etcd --version | sed --quiet 1p

url=http://127.0.0.1:32379
etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:32380 >log 2>&1 &
servers+=($!)
curl --silent --fail --output health --retry 20 --retry-all-errors --retry-delay 1 $url/health
etcd grpc-proxy start --endpoints 127.0.0.1:32379 --listen-addr 127.0.0.1:32381 --data-dir proxy >proxy.log 2>&1 &
servers+=($!)
curl --silent --output health --retry 20 --retry-all-errors --retry-delay 1 http://127.0.0.1:32381/health

member=127.0.0.1:32379
proxy=127.0.0.1:32381
value() { etcdctl --endpoints "$1" get service --consistency "$2" --print-value-only | grep . || echo absent; }
lease=$(etcdctl --endpoints $proxy lease grant 3 | cut -d ' ' -f 2)
etcdctl --endpoints $proxy put service alive --lease "$lease" >answer
[ "$(value $proxy s)" = alive ]
while [ "$(value $member l)" = alive ]; do sleep 0.5; done
sleep 10
seen=("$(value $member s)" "$(value $proxy s)" "$(value $proxy l)" "$(value $proxy s)")
echo "serializable, from the member: ${seen[0]}"
echo "serializable, from the proxy: ${seen[1]}"
echo "linearizable, from the proxy: ${seen[2]}"
echo "serializable, from the proxy again: ${seen[3]}"
[ "${seen[*]}" = "absent alive absent absent" ] || { echo "this has changed" >&2; exit 1; }
