#!/usr/bin/env bash
# Compares Milonga with Apache Kafka, etcd and PostgreSQL: the same Go clients, three nodes each, in turns.
# Needs Linux, Python 3.15, Go 1.27, Java 25, Maven 3.10, PostgreSQL's server, an idle machine and 30 GB in TMPDIR.
#
#   bench/compare.sh target/dist/milonga --json results.json --plot plots
#   bench/compare.sh "$(deploy/release/optimise.sh)"      # the program of a release
#   bench/compare.sh --help
set -eu
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/compare.py" "$@"
