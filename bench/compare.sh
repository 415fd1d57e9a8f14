#!/usr/bin/env bash
# Compares Milonga with Apache Kafka, etcd and PostgreSQL: the same Go clients, three nodes each, in turns.
# Needs Linux, Python 3.15, Go 1.27, Java 25, Maven 3.10, PostgreSQL's server, an idle machine and 30 GB in TMPDIR.
#
#   bench/compare.sh target/dist/milonga --json results.json --plot plots
#   bench/compare.sh "$(deploy/release/optimise.sh)"      # the program of a release
#   bench/compare.sh --help
#
# `native` compares Milonga's Rust client with etcd (three members), Redis (appendfsync always), NATS
# JetStream (three replicas, each message synced) and ZooKeeper (three members): the same records in
# the same closed loop, in turns. It skips systems that are not installed, and builds the program
# unless MILONGA names one. Its client of Kafka needs a C++ compiler and make. On Debian:
#
#   apt install etcd-server redis-server zookeeper g++ make
#   bench/compare.sh native --concurrency 1,64,256 --dir /var/tmp
#   bench/compare.sh native --help
set -eu
here=$(dirname "$0")
if [ "${1:-}" != native ]; then
    exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/compare.py" "$@"
fi
shift
cd "$here/.."
source tests/runner/runner.sh
[ -n "${MILONGA:-}" ] || cargo build --quiet --profile dist -p milonga
cargo build --quiet --release --manifest-path bench/compare/Cargo.toml --target-dir target/compare
exec target/compare/release/compare --milonga "${MILONGA:-target/dist/milonga}" "$@"
