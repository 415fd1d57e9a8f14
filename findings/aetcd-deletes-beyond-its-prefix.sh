#!/usr/bin/env bash
# `delete_prefix` of aetcd deletes keys that do not have the prefix if that ends with the byte 0xff, as every 256th binary number does. For the end
# of the range it raises the last byte that can be raised, but leaves the 0xff behind it in place. So the prefix 00 ff reaches up to 01 ff,
# and covers the next 255 numbers too. `get_prefix` reads the same range.
#
# Seen with aetcd 1.0.0 and etcd 3.4.23 (Debian 12, amd64), for one key each under 600 numbers of two bytes, big-endian:
#   prefix of 254: deleted 254 to 254
#   prefix of 255: deleted 255 to 510
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ ${#servers[@]} = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download etcd-server=3.4.23-4+b4 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
PATH=$folder/usr/bin:$PATH
etcd --version | sed --quiet 1p
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: aetcd==1.0.0 grpcio==1.86.1

url=http://127.0.0.1:32379
etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:32380 >log 2>&1 &
servers+=($!)
curl --silent --fail --output health --retry 20 --retry-all-errors --retry-delay 1 $url/health

python/bin/python - <<'PYTHON'
import asyncio

import aetcd


def prefix(number):
    return b"orders/" + number.to_bytes(2, "big")


async def main():
    seen = []
    async with aetcd.Client("127.0.0.1", 32379) as client:
        await asyncio.gather(*(client.put(prefix(number) + b"/item", b"%d" % number) for number in range(600)))
        left = set(range(600))
        for number in 254, 255:
            await client.delete_prefix(prefix(number))
            deleted = left - {int(entry.value) for entry in await client.get_all()}
            left -= deleted
            print(f"prefix of {number}: deleted {min(deleted)} to {max(deleted)}")
            seen.append(deleted)
    assert seen == [{254}, set(range(255, 511))], "this has changed"


asyncio.run(main())
PYTHON
