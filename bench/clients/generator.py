"""Builds and runs the load generator, and reads what the servers have used."""

import contextlib
import hashlib
import json
import os
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent


def build(cache):
    """Returns the program, which is built once for each state of its sources."""
    sources = b"".join(it.read_bytes() for it in [HERE / "go.mod", *sorted(HERE.glob("*.go"))])
    program = cache / f"load-{hashlib.sha256(sources).hexdigest()[:12]}/load"
    if not program.exists():
        subprocess.run([HERE / "build.sh", program.parent], check=True)
    return program


@contextlib.contextmanager
def load(program, workload, addresses, seconds, *, login="", settings=(), clients=1, **variables):
    """The block begins once the clients are at work. The yielded dict has their result after it."""
    command, result = ["timeout", str(seconds + 240), program, workload, addresses, str(seconds), *settings], {}
    environment = os.environ | {"LOAD_LOGIN": login, "LOAD_CLIENTS": str(clients)}
    environment |= {f"LOAD_{name.upper()}": str(value) for name, value in variables.items()}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as process:
        try:
            assert process.stdout.readline(), f"{workload} did not begin at {addresses}"
            yield result
            process.stdin.close()
            output = process.stdout.readline()
        except BaseException:
            process.terminate()
            raise
    assert process.returncode == 0, f"{workload} failed at {addresses}"
    result |= json.loads(output)


def cpu_seconds(pids):
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(it[11]) + int(it[12]) for it in fields) / os.sysconf("SC_CLK_TCK")
