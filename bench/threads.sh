#!/bin/sh
# Measures a front end with one thread, and with several. Needs Linux, python3, Go and an idle machine.
#
#   bench/threads.sh target/dist/milonga
here=$(dirname "$0")
# It needs none of the harness's packages.
CLIENTS_PYTHON=python3 exec "$here/../tests/clients/harness/python.sh" "$here/clients/threads.py" "$@"
