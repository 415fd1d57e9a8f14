#!/bin/sh
# Runs etcd, Kafka and native load on small disks, with kills and power cuts: see tests/README.md.
# Needs root, e2fsprogs, Python 3.15 with venv, and 3.5 GB in TMPDIR (default: /var/tmp).
#
#   tests/soak/run.sh target/release/milonga --seconds 3600
#   tests/soak/run.sh --help
here=$(dirname "$0")
exec "$here/../clients/harness/python.sh" "$here/main.py" "$@"
