#!/bin/sh
# Measures one writer while one of three nodes fails, beside etcd or Kafka. Needs Linux, Python 3.15, Go 1.27, strace
# and an idle machine; for Kafka also Java 25 and Maven 3.10.
#
#   bench/faults.sh target/dist/milonga etcd
#   bench/faults.sh target/dist/milonga kafka --faults killed silent
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/faults.py" "$@"
