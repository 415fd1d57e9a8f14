#!/bin/sh
# Measures transactions over keys and records on three machines. Needs Linux, Python 3.15, Go 1.27 and an idle machine;
# the part `outbox` also Java 25, Maven 3.10 and PostgreSQL's server.
#
#   bench/transactions.sh target/dist/milonga
#   bench/transactions.sh target/dist/milonga --parts rates --before OLDER_PROGRAM
#   bench/transactions.sh --help
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" --no-packages "$here/clients/transactions.py" "$@"
