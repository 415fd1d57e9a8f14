#!/bin/sh
# Measures the cost of logins and grants, and the delay that a flood of wrong passwords causes.
# Needs Linux, Python 3.15, Go 1.27 and an idle machine. It takes three minutes.
#
#   bench/logins.sh target/dist/milonga
#   bench/logins.sh --help
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/logins.py" "$@"
