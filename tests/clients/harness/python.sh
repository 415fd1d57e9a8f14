#!/usr/bin/env bash
# Runs a Python program that uses this package: python.sh [--no-packages] PROGRAM [ARGUMENT...]
#
# The clients are installed in a temporary folder, unless CLIENTS_PYTHON names a Python that has them.
# --no-packages is for a program that needs none of them.
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
source "$here/../../runner/runner.sh"
export PYTHONPATH=$here/.. PYTHONDONTWRITEBYTECODE=1
python=python$(<"$here/../../../.python-version")
[ "$1" != --no-packages ] || exec "$python" "${@:2}"
[ -z "${CLIENTS_PYTHON:-}" ] || exec "$CLIENTS_PYTHON" "$@"

packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT
"$python" -m venv "$packages"
"$packages/bin/pip" install --quiet --disable-pip-version-check --requirement "$here/requirements.txt"
setpriv --pdeathsig TERM "$packages/bin/python" "$@"
