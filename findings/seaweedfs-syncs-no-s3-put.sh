#!/usr/bin/env bash
# SeaweedFS acknowledges a put before it is on the disk. `fs.configure -fsync` is the setting against that, but puts through S3 ignore it.
# Puts to the same folder through the filer's own HTTP port do sync their content. Neither kind syncs the filer's database, which has the names.
#
# Seen with SeaweedFS 4.18 under strace, for ten puts of 100 kB each. No file is opened for synchronous writes:
#   default, through S3: syncs of content: 0, of names: 0
#   default, through the filer: syncs of content: 0, of names: 0
#   fsync, through S3: syncs of content: 0, of names: 0
#   fsync, through the filer: syncs of content: 10, of names: 0
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -KILL "$server"; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/programs" --channel conda-forge seaweedfs=4.18 >installed
python3 -m venv venv
venv/bin/pip install --quiet --no-compile boto3==1.45.11 botocore==1.45.11
apt-get -o APT::Sandbox::User=root download strace=6.1-0.1 libunwind8=1.6.2-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done

export AWS_ACCESS_KEY_ID=example AWS_SECRET_ACCESS_KEY=example AWS_DEFAULT_REGION=us-east-1 AWS_ENDPOINT_URL=http://127.0.0.1:17523
mkdir data
LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/strace --daemonize --follow-forks --seccomp-bpf --decode-fds=path --output calls \
    --trace fsync,fdatasync,sync,syncfs,sync_file_range,msync,openat \
    programs/bin/weed server -dir=data -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.raftHashicorp -volume.max=100 -s3 -s3.port.iceberg=0 \
    -master.port=17520 -volume.port=17521 -filer.port=17522 -s3.port=17523 >log 2>&1 &
server=$!
curl --silent --output /dev/null --retry 90 --retry-delay 1 --retry-connrefused --max-time 10 "$AWS_ENDPOINT_URL"

timeout 180 venv/bin/python - <<'PYTHON'
import os
import re
import subprocess
import time
from pathlib import Path
from urllib.request import Request, urlopen

import boto3

s3 = boto3.client("s3")
calls = Path("calls")
seen = []
for bucket in "default", "fsync":
    s3.create_bucket(Bucket=bucket)
    if bucket == "fsync":
        setting = b"fs.configure -locationPrefix=/buckets/fsync/ -fsync -apply\n"
        subprocess.run(["programs/bin/weed", "shell", "-master=127.0.0.1:17520"], input=setting, capture_output=True, check=True)
    # The first put creates the volumes, and the setting spreads meanwhile.
    s3.put_object(Bucket=bucket, Key="first", Body=b"record")
    time.sleep(5)
    for way in "S3", "the filer":
        start = len(calls.read_text())
        for number in range(10):
            body = os.urandom(100_000)
            if way == "S3":
                s3.put_object(Bucket=bucket, Key=f"s3-{number}", Body=body)
            else:
                url = f"http://127.0.0.1:17522/buckets/{bucket}/filer-{number}"
                urlopen(Request(url, body, {"Content-Type": "application/octet-stream"}, method="PUT")).close()
        new = calls.read_text()[start:]
        content, names = (len(re.findall(rf"sync\w*\(\d+<[^>]*/{file}", new)) for file in (rf"{bucket}_\d+\.dat", "filerldb2"))
        print(f"{bucket}, through {way}: syncs of content: {content}, of names: {names}")
        seen.append((content, names))
assert "/filerldb2" in calls.read_text() and not re.search(r"O_D?SYNC| (sync|syncfs|msync)\(", calls.read_text()), "this has changed"
assert seen == [(0, 0), (0, 0), (0, 0), (10, 0)], "this has changed"
PYTHON
