#!/bin/sh
# Measures large keyspaces and many watchers on three machines, beside etcd. Needs Linux, root, iproute2, Python 3.15,
# Go 1.27, an idle machine, and in TMPDIR twenty times the size of the largest keyspace.
#
#   bench/keys.sh target/dist/milonga
#   bench/keys.sh target/quick/milonga --rows small-keys --keys 500000 --before old/milonga
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/keys.py" "$@"
