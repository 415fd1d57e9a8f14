#!/bin/sh
# Measures the memory, a failover and restarts of three machines while their log, or their number of partitions, grows.
# Needs Linux, Python 3.15, Go 1.27, an idle machine, and 300 bytes in TMPDIR for each record.
#
#   bench/growth.sh target/dist/milonga
#   bench/growth.sh target/dist/milonga --records 1000000 --partitions 100 1000
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/growth.py" "$@"
