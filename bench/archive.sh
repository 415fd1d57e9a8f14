#!/bin/sh
# Measures Kafka's producers on three machines with and without the archive, in turns.
# Needs Linux, Python 3.15 with venv, curl, SeaweedFS's `weed`, and 20 GB in TMPDIR (default: /var/tmp).
#
#   bench/archive.sh target/dist/milonga FOLDER_WITH_WEED
#   bench/archive.sh --help
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" "$here/clients/archive.py" "$@"
