"""Preconditions for the loop disks of the runner, which need root and e2fsprogs."""

import ctypes
import os
import shutil
import subprocess
import sys

CLONE_NEWNS = 0x20000


def isolate_mounts():
    """Makes later mounts end with this process and its children. Must precede all threads.

    Returns False if this user or machine cannot have disks.
    """
    has_tools = shutil.which("mkfs.ext4") and os.path.exists("/dev/loop-control")
    if not has_tools or ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
        return False
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    return True


def require_disks():
    if not isolate_mounts():
        print("skipped: no disk to fill; run as root, with e2fsprogs and loop devices")
        sys.exit(77)
