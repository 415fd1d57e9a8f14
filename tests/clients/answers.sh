#!/usr/bin/env bash
# Compares answers to random requests with those of etcd, which it builds with Go: answers.sh REQUESTS
set -euo pipefail
cd "$(dirname "$0")/../.."

dir=$(mktemp -d)
trap 'kill $(jobs -p) || true; wait; rm -rf "$dir"' EXIT
export PATH=$PWD/tests/clients:$dir:$PATH
build_etcd.sh "$dir"
address=127.0.0.1:$(free_ports.sh 1)
etcd --data-dir "$dir/data" --unsafe-no-fsync --log-level error --listen-peer-urls http://127.0.0.1:0 \
    --listen-client-urls "http://$address" --advertise-client-urls "http://$address" &
wait_for.sh 30 "etcd" curl --silent --fail "http://$address/readyz"
MILONGA_ETCD=$address MILONGA_ETCD_REQUESTS=$1 cargo test --locked -p milonga-etcd answers_are_those
