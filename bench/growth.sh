#!/bin/sh
# Measures the memory, a failover and restarts of three machines while their log, or their number of partitions, grows.
# Needs Linux, python3, Go, an idle machine, and 300 bytes in TMPDIR for each record.
#
#   bench/growth.sh target/dist/milonga
#   bench/growth.sh target/dist/milonga --records 1000000 --partitions 100 1000
here=$(dirname "$0")
# It needs none of the harness's packages.
CLIENTS_PYTHON=python3 exec "$here/../tests/clients/harness/python.sh" "$here/clients/growth.py" "$@"
