#!/usr/bin/env bash
# syslog-ng forwards lines of a file twice if it is reloaded while the receiver is down and its disk buffer is of the reliable kind. A full
# restart repeats nothing, and neither does the kind that is not called reliable. With flow control, a reliable buffer confirms no line to
# its source while less than `mem-buf-size()` of it is free, although it has written the line. That reserve is about 164 MB unless it is set,
# so a smaller buffer is in this state even when empty. After a reload the source reads the unconfirmed lines again, and the buffer still
# has them. With a buffer larger than the reserve, nothing is repeated here.
#
# Seen with syslog-ng 3.38.1 (Debian 12, amd64), for a file with the lines a, b and c. The receiver comes up afterwards, and gets:
#   reliable(yes), 100 MB, one reload: a b c a b c
#   reliable(yes), 100 MB, one restart: a b c
#   reliable(no), 100 MB, one reload: a b c
#   reliable(yes), 200 MB, one reload: a b c
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download syslog-ng-core=3.38.1-5+deb12u1 \
    libivykis0=0.42.4-1 libnet1=1.1.6+dfsg-3.2 libwrap0=7.6.q-32 libpcre3=2:8.39-15 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
export LD_LIBRARY_PATH=$folder/usr/lib/syslog-ng:$folder/usr/lib/x86_64-linux-gnu:$folder/lib/x86_64-linux-gnu

python3 - <<'PYTHON'
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path

MB = 1000 * 1000


def run(reliable, size, action):
    files = Path(tempfile.mkdtemp(dir=Path.cwd()))
    (files / "input").write_text("a\nb\nc\n")
    # The port refuses connections until it listens.
    receiver = socket.socket()
    receiver.bind(("127.0.0.1", 0))
    receiver.settimeout(30)
    (files / "config").write_text(f"""@version: 3.38
        options {{ time-reopen(1); }};
        log {{
            source {{ file("{files}/input" flags(no-parse) follow-freq(0.1)); }};
            destination {{
                network("127.0.0.1" port({receiver.getsockname()[1]}) template("$MSG\\n")
                    disk-buffer(reliable({reliable}) disk-buf-size({size * MB}) dir("{files}")));
            }};
            flags(flow-control);
        }};""")

    def start():
        return subprocess.Popen([
            "usr/sbin/syslog-ng", "--foreground", "--no-caps", "--module-path", Path("usr/lib/syslog-ng/3.38").resolve(),
            "--cfgfile", files / "config", "--persist-file", files / "state", "--pidfile", files / "pid", "--control", files / "control",
        ])

    server = start()
    try:
        deadline = time.monotonic() + 30
        while not (files / "pid").exists():
            assert time.monotonic() < deadline, "syslog-ng has not started"
            time.sleep(0.1)
        time.sleep(2)
        if action == "reload":
            server.send_signal(signal.SIGHUP)
        else:
            server.terminate()
            server.wait()
            server = start()
        time.sleep(2)
        receiver.listen()
        connection, _ = receiver.accept()
        connection.settimeout(30)
        with open(files / "input", "a") as file:
            file.write("end\n")
        lines = connection.makefile()
        return " ".join(iter(lambda: next(lines).strip(), "end"))
    finally:
        server.terminate()
        server.wait()


for reliable, size, action, expected in (
    ("yes", 100, "reload", "a b c a b c"),
    ("yes", 100, "restart", "a b c"),
    ("no", 100, "reload", "a b c"),
    ("yes", 200, "reload", "a b c"),
):
    seen = run(reliable, size, action)
    print(f"reliable({reliable}), {size} MB, one {action}: {seen}")
    assert seen == expected, "this has changed"
PYTHON
