#!/usr/bin/env bash
# `etcdctl make-mirror` ends with an error when one request deletes more than 128 keys at the source, such as a deletion by prefix or the end of
# a lease. It repeats each revision as a transaction with one operation per key, and the destination refuses more than 128, although both
# have the same settings. A restart seems to repair this, since new keys arrive again. But it only copies what exists, so the deleted keys
# stay in the mirror.
#
# Seen with etcd and etcdctl 3.4.23 (Debian 12, amd64; 3.5.1 stops in the same way), for a deletion by prefix:
#   128 keys: 0 left in the mirror
#   129 keys: Error: etcdserver: too many operations in txn request
#   after a restart and a new put: 129 left in the mirror
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ ${#servers[@]} = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download etcd-server=3.4.23-4+b4 etcd-client=3.4.23-4+b4 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
PATH=$folder/usr/bin:$PATH
etcd --version | sed --quiet 1p

for port in 32379 32381; do
    url=http://127.0.0.1:$port
    etcd --data-dir data$port --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:$((port + 1)) >log$port 2>&1 &
    servers+=($!)
    curl --silent --fail --output health --retry 20 --retry-all-errors --retry-delay 1 $url/health
done
at_source() { etcdctl --endpoints 127.0.0.1:32379 "$@" >answer; }
mirrored() { etcdctl --endpoints 127.0.0.1:32381 get --prefix --keys-only "$1" | grep -c . || true; }
start_mirror() {
    etcdctl --endpoints 127.0.0.1:32379 make-mirror --prefix / 127.0.0.1:32381 >mirror.log 2>&1 &
    servers[2]=$!
}
# Waits until the mirror has all that was written so far.
catch_up() {
    at_source put "/mark/$1" x
    for _ in {1..100}; do [ "$(mirrored "/mark/$1")" = 0 ] || return 0; sleep 0.2; done
    return 1
}

start_mirror
for number in {1..128}; do at_source put /few/$number x; done
for number in {1..129}; do at_source put /many/$number x; done
catch_up 1
[ "$(mirrored /few/) $(mirrored /many/)" = "128 129" ]
at_source del --prefix /few/
catch_up 2
few=$(mirrored /few/)
at_source del --prefix /many/
timeout 20 tail --pid "${servers[2]}" -f /dev/null || { echo "this has changed" >&2; exit 1; }
error=$(tail -n 1 mirror.log)
start_mirror
catch_up 3
many=$(mirrored /many/)
echo "128 keys: $few left in the mirror"
echo "129 keys: $error"
echo "after a restart and a new put: $many left in the mirror"
[ "$few; $error; $many" = "0; Error: etcdserver: too many operations in txn request; 129" ] || { echo "this has changed" >&2; exit 1; }
