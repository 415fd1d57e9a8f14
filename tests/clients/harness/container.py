"""Containers without an engine: a read-only root with only the program, on a machine of `network.py`. Needs root.

They have no limits on resources, no filter of system calls, and no namespace for process ids.
"""

import ctypes
import os
import shlex
import shutil
import subprocess
from pathlib import Path

CLONE_NEWNS = 0x20000
HOSTS_BYTES = 16384


class Hosts:
    """The /etc/hosts of this process and its containers, in place of DNS. Create it before any thread."""

    def __init__(self, path):
        self.path = path
        path.touch(0o644)
        self.write([])
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS) != 0:
            raise OSError(ctypes.get_errno(), "unshare failed")
        subprocess.run(["mount", "--make-rslave", "/"], check=True)
        subprocess.run(["mount", "--bind", path, "/etc/hosts"], check=True)

    def write(self, entries):
        """Overwrites the file in place, since it is mounted, and never leaves it empty."""
        text = "".join(f"{address} {name}\n" for address, name in [("127.0.0.1", "localhost"), *entries])
        with open(self.path, "r+b", buffering=0) as file:
            file.write(text.encode().ljust(HOSTS_BYTES, b"\n"))


class Image:
    """Like that of deploy/image, but with the shared libraries that a program which is not static needs."""

    ENTRYPOINT = "/milonga"

    def __init__(self, root, program):
        self.root = root
        for folder in "data", "tmp", "proc", "dev", "etc":
            (root / folder).mkdir(parents=True)
        shutil.copy(program, root / "milonga")
        listed = subprocess.run(["ldd", program], capture_output=True, text=True).stdout
        for library in (word for word in listed.split() if word.startswith("/")):
            (root / library[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, root / library[1:])

    def command(self, arguments, environment, mounts, user=0, group=0):
        """Returns a command that runs `arguments` in a container. A mount is (source, target, is_read_only)."""
        mounts = [*mounts, ("/etc/hosts", "/etc/hosts", True), ("/proc", "/proc", False), ("/dev", "/dev", False)]
        steps = [["mount", "--bind", "-o", "ro", self.root, self.root]]
        for source, target, is_read_only in mounts:
            target = self.root / target[1:]
            if Path(source).is_dir():
                target.mkdir(exist_ok=True)
            else:
                target.touch()
            steps.append(["mount", "--rbind", "-o", "ro" if is_read_only else "rw", source, target])
        variables = [f"{name}={value}" for name, value in environment.items()]
        enter = [shutil.which("chroot"), f"--userspec=+{user}:+{group}", f"--groups=+{group}", self.root]
        steps.append(["exec", "setpriv", "--no-new-privs", "env", "-i", *variables, *enter, *arguments])
        return ["unshare", "--mount", "sh", "-ec", "\n".join(shlex.join(map(str, step)) for step in steps)]


def give_to_group(path, group, mode):
    os.chown(path, 0, group)
    path.chmod(mode)
