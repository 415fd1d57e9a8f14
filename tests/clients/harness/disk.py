"""Small disks that can fill up and lose their power: ext4 on loop devices. Needs root and e2fsprogs."""

import ctypes
import fcntl
import os
import shutil
import struct
import subprocess
import sys

from . import wait_until

CLONE_NEWNS = 0x20000
EXT4_IOC_SHUTDOWN = 0x8004587D
WRITE_NOTHING = 2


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


class Disk:
    """An empty file system at `path`, whose image lies beside it."""

    def __init__(self, path, size):
        self.path, self.image = path, path.with_suffix(".ext4")
        path.mkdir(parents=True)
        with open(self.image, "wb") as image:
            image.truncate(size)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", "-T", "default", self.image], check=True)
        self.mount()

    def mount(self):
        subprocess.run(["mount", "-o", "loop", self.image, self.path], check=True)

    def unmount(self):
        # A killed process keeps its files open for a moment.
        command = ["umount", self.path]
        wait_until(lambda: subprocess.run(command, capture_output=True).returncode == 0, 30, f"umount {self.path}")

    def written_bytes(self):
        """Returns the device's counter, which includes the journal of the file system, and does not start at 0."""
        device = self.path.stat().st_dev
        with open(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat") as counters:
            return int(counters.read().split()[6]) * 512

    def cut_power(self):
        """Drops all unsynced writes. The disk works again after `unmount` and `mount`."""
        folder = os.open(self.path, os.O_RDONLY)
        fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", WRITE_NOTHING))
        os.close(folder)
