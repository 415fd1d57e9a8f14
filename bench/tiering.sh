#!/bin/sh
# Measures Kafka's consumers of records that only the archive has, beside those of records on the disks.
# Needs Linux, Python 3.15 with venv, curl, SeaweedFS's `weed`, and 10 GB in TMPDIR (default: /var/tmp).
#
#   bench/tiering.sh target/dist/milonga FOLDER_WITH_WEED
#   bench/tiering.sh --help
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" "$here/clients/tiering.py" "$@"
