"""Logins with etcdctl 3.7 and etcd's client for Go. Then the users move to a real etcd, and from there to a new cluster.

    etcd_logins.py MILONGA FOLDER

FOLDER has the programs of `build_go_client.sh FOLDER etcd_logins`.
"""

import contextlib
import subprocess
import sys
from pathlib import Path

from harness import wait_until
from harness.cluster import Cluster, free_port, is_open, spawn

MILONGA, PROGRAMS = sys.argv[1], Path(sys.argv[2])
ROOT, ANN = "root:of-root", "ann:of-ann"


def etcdctl(address, user, command, refusal=None):
    options = [f"--endpoints={address}", "--dial-timeout=60s", "--command-timeout=60s"] + (
        [f"--user={user}"] if user else []
    )
    done = subprocess.run(
        [PROGRAMS / "etcdctl", *options, *command.split()], capture_output=True, text=True, timeout=120
    )
    assert (done.returncode != 0 and refusal in done.stderr) if refusal else done.returncode == 0, done
    return done.stdout


def set_up(address):
    etcdctl(address, None, "auth enable", "root user does not exist")
    for command in [
        "put secret kept",
        f"user add {ROOT}",
        f"user add {ANN}",
        "user add certified --no-password",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "role grant-permission app read motd",
        "role grant-permission app write x --from-key",
        "user grant-role ann app",
        "auth enable",
    ]:
        etcdctl(address, None, command)


def check_rights(address):
    """Returns the users and roles, as etcdctl shows them."""
    etcdctl(address, ANN, "put app/colour red")
    assert "red" in etcdctl(address, ANN, "get app/ --prefix --stream")
    assert "held" in etcdctl(address, ANN, "lock app/mutex echo held")
    assert "kept" in etcdctl(address, ROOT, "get secret")
    etcdctl(address, None, "get app/colour", "user name is empty")
    etcdctl(address, "ann:wrong", "get app/colour", "authentication failed")
    for command in "get secret", "watch secret", "put motd hello", "get y", "user list", "compaction 2":
        etcdctl(address, ANN, command, "permission denied")
    return [etcdctl(address, ROOT, command) for command in ("user list", "role list", "user get ann --detail")]


@contextlib.contextmanager
def serving(command, port):
    with spawn(command) as process:
        try:
            wait_until(lambda: is_open(port), 120, "a server")
            yield f"127.0.0.1:{port}"
        finally:
            process.kill()


with Cluster(MILONGA, etcd=2) as cluster:
    first, second = (front_end.address for front_end in cluster.front_ends)
    set_up(first)
    subprocess.run([PROGRAMS / "etcd_logins", first, second], check=True, timeout=180)
    shown = check_rights(second)
    ours, theirs, data = (cluster.home / name for name in ("ours.db", "theirs.db", "etcd"))
    etcdctl(first, ANN, f"snapshot save {ours}", "permission denied")
    etcdctl(first, ROOT, f"snapshot save {ours}")

    subprocess.run([PROGRAMS / "etcdutl", "snapshot", "restore", ours, "--data-dir", data], check=True, timeout=120)
    port = free_port()
    etcd = [PROGRAMS / "etcd", "--data-dir", data, "--log-level=error", "--listen-peer-urls=http://127.0.0.1:0"]
    with serving(
        etcd + [f"--{kind}-client-urls=http://127.0.0.1:{port}" for kind in ("listen", "advertise")], port
    ) as address:
        assert check_rights(address) == shown
        etcdctl(address, ROOT, "user add bob:of-bob")
        shown = check_rights(address)
        etcdctl(address, ROOT, f"snapshot save {theirs}")

    port = free_port()
    importing = ["etcd", "--keyspace", "moved", "--import", theirs, "--keep-revisions"]
    moved = ["etcd", "--keyspace", "moved", "--listen", f"127.0.0.1:{port}"]
    etcdctl(first, ROOT, "user add bob:of-another-bob")
    assert "has another" in cluster.attempt(*importing).stderr
    etcdctl(first, ROOT, "user delete bob")
    assert cluster.attempt(*importing, "--without-users").returncode == 0
    with serving(cluster.command(*moved), port) as address:
        assert "bob" not in check_rights(address)[0]
    with Cluster(MILONGA, machines=1) as new, serving(new.command(*moved), port) as address:
        assert new.attempt(*importing).returncode == 0
        assert check_rights(address) == shown
        etcdctl(address, "bob:of-bob", "user get bob")
        etcdctl(address, ROOT, "auth disable")
        assert "kept" in etcdctl(address, None, "get secret")
print("ok")
