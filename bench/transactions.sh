#!/bin/sh
# Measures transactions over keys and records on three machines. Needs Linux, python3, Go and an idle machine;
# the part `outbox` also Java 17, Maven and PostgreSQL's server.
#
#   bench/transactions.sh target/dist/milonga
#   bench/transactions.sh target/dist/milonga --parts rates --before OLDER_PROGRAM
#   bench/transactions.sh --help
here=$(dirname "$0")
# It needs none of the harness's packages.
CLIENTS_PYTHON=python3 exec "$here/../tests/clients/harness/python.sh" "$here/clients/transactions.py" "$@"
