#!/bin/sh
# Measures a front end with one thread, and with several. Needs Linux, Python 3.15, Go 1.27 and an idle machine.
#
#   bench/threads.sh target/dist/milonga
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/threads.py" "$@"
