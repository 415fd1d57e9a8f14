#!/bin/sh
# Measures clusters of `milonga start` beside those of separate servers, and beside etcd: see bench/README.md.
# Needs root, iproute2, Python 3.15 with venv, Go 1.27 (or --etcd), and 6 GB in TMPDIR (default: /var/tmp), on a disk.
#
#   bench/machines.sh --before OLD/milonga --after target/dist/milonga
#   bench/machines.sh --after target/release/milonga --cases idle,rolling
#   bench/machines.sh --help
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" "$here/machines/main.py" "$@"
