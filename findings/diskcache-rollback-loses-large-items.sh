#!/usr/bin/env bash
# A worker can take an item from a `Deque` of DiskCache inside `transact`, so that an exception puts it back. That works below 32 KiB
# (`disk_min_file_size`). A larger item is in a file of its own, which `popleft` deletes at once, and the rollback restores only its row in
# SQLite. The length counts the item again, but the next `popleft` skips it without an error. A test with small items passes.
#
# Seen with diskcache 5.6.4, for a queue of two items and a rollback after taking the first:
#   first item of 32767 bytes: length 2 after the rollback, then delivered ['first', 'second']
#   first item of 32768 bytes: length 2 after the rollback, then delivered ['second']
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: diskcache==5.6.4

python/bin/python - <<'PYTHON'
import contextlib

import diskcache


class WorkFailed(Exception):
    pass


def run(size):
    queue = diskcache.Deque([b"first".ljust(size), b"second"], directory=f"queue-{size}")
    with contextlib.suppress(WorkFailed), queue.transact():
        queue.popleft()
        raise WorkFailed
    length = len(queue)
    delivered = []
    while len(queue):
        delivered.append(queue.popleft().decode().strip())
    print(f"first item of {size} bytes: length {length} after the rollback, then delivered {delivered}")
    return length, delivered


assert [run(32767), run(32768)] == [(2, ["first", "second"]), (2, ["second"])], "this has changed"
PYTHON
