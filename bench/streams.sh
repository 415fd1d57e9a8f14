#!/bin/sh
# Compares the disk space, reads and memory of two builds under real clients of Kafka and etcd.
# Needs Linux, Python 3.15 with venv, and 6 GB in TMPDIR (default: /var/tmp), which must be on a disk.
#
#   bench/streams.sh --before OLD/milonga --after target/dist/milonga
#   bench/streams.sh --after target/release/milonga --cases space,takeover --scale 0.1
#   bench/streams.sh --help
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" "$here/streams/main.py" "$@"
