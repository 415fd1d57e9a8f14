#!/bin/sh
# Measures how long a new machine and a restore take with a long history, for this build and for 0.3.0.
# Needs Linux, Python 3.15 with venv, curl, SeaweedFS's `weed`, and 45 GB in TMPDIR (default: /var/tmp).
#
#   bench/history.sh target/dist/milonga OLD_MILONGA FOLDER_WITH_WEED
#   bench/history.sh --help
here=$(dirname "$0")
exec "$here/../tests/clients/harness/python.sh" "$here/clients/history.py" "$@"
