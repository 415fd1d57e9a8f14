#!/bin/sh
# Measures one writer while one of three nodes fails, beside etcd or Kafka. Needs Linux, python3, Go, strace
# and an idle machine; for Kafka also Java 17 and Maven.
#
#   bench/faults.sh target/dist/milonga etcd
#   bench/faults.sh target/dist/milonga kafka --faults killed silent
here=$(dirname "$0")
# It needs none of the harness's packages.
CLIENTS_PYTHON=python3 exec "$here/../tests/clients/harness/python.sh" "$here/clients/faults.py" "$@"
