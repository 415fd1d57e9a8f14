#!/bin/sh
# Measures how often and for how long puts stop under repeated faults, beside etcd. Needs Linux, root, iproute2,
# Python 3.15, Go 1.27 and an idle machine.
#
#   bench/outages.sh target/dist/milonga
#   bench/outages.sh target/quick/milonga --rows relay in-turn --systems milonga --seed 7
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/outages.py" "$@"
