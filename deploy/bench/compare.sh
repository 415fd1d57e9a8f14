#!/bin/sh
# Compares Milonga with etcd (three members), Redis (appendfsync always), NATS JetStream (three
# replicas, each message synced) and ZooKeeper (three members): the same records in the same closed
# loop, in turns. Skips systems that are not installed. The client of Kafka needs a C++ compiler and
# make. On Debian:
#
#   apt install etcd-server redis-server zookeeper g++ make
#   deploy/bench/compare.sh --concurrency 1,64,256 --dir /var/tmp
#   deploy/bench/compare.sh --help
#   MILONGA=$(deploy/release/optimise.sh) deploy/bench/compare.sh      # the program of a release
set -eu
cd "$(dirname "$0")/../.."
[ -n "${MILONGA:-}" ] || cargo build --quiet --profile dist -p milonga
cargo build --quiet --release --manifest-path deploy/bench/compare/Cargo.toml --target-dir target/compare
exec target/compare/release/compare --milonga "${MILONGA:-target/dist/milonga}" "$@"
