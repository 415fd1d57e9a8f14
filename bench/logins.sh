#!/bin/sh
# Measures the cost of logins and grants, and the delay that a flood of wrong passwords causes.
# Needs Linux, python3, Go and an idle machine. It takes three minutes.
#
#   bench/logins.sh target/dist/milonga
#   bench/logins.sh --help
here=$(dirname "$0")
# It needs none of the harness's packages.
CLIENTS_PYTHON=python3 exec "$here/../tests/clients/harness/python.sh" "$here/clients/logins.py" "$@"
