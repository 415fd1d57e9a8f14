#!/usr/bin/env bash
# A client that renews a lease with one request, closes its side of the stream and waits for the answer, as `Lease.refresh` of aetcd does, works
# with etcd but not through etcd's gRPC proxy. The proxy takes the end of the requests for the end of the call and answers "context canceled".
# It is a race, so a renewal may pass now and then. Puts and grants work, so locks and registered services expire once a proxy is put
# in between. A client that keeps its side open until the answer has come is served.
#
# Seen with etcd 3.4.23 (Debian 12, amd64; 3.5.1 does the same), aetcd 1.0.0 and grpcio 1.86.1, for 20 leases renewed one after the other:
#   refresh, member: all answered, all renewed
#   refresh, proxy: most fail with "context canceled", most not renewed
#   stream kept open, proxy: all answered, all renewed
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
etcd grpc-proxy start --endpoints 127.0.0.1:32379 --listen-addr 127.0.0.1:32381 --data-dir proxy >proxy.log 2>&1 &
servers+=($!)
curl --silent --output health --retry 20 --retry-all-errors --retry-delay 1 http://127.0.0.1:32381/health

python/bin/python - <<'PYTHON'
import asyncio

import aetcd


async def refresh(client, lease):
    await lease.refresh()


async def kept_open(client, lease):
    call = client.leasestub.LeaseKeepAlive()
    await call.write(aetcd.rpc.LeaseKeepAliveRequest(ID=lease.id))
    assert (await call.read()).TTL == 60
    call.cancel()


async def run(name, port, renew):
    async with aetcd.Client("127.0.0.1", port) as client:
        leases = [await client.lease(60) for _ in range(20)]
        await asyncio.sleep(6)
        failed = renewed = 0
        for lease in leases:
            try:
                await renew(client, lease)
            except aetcd.ClientError as error:
                assert str(error) == "context canceled", error
                failed += 1
            await asyncio.sleep(0.1)
            renewed += await lease.remaining_ttl() > 55
    answers = "all answered" if failed == 0 else 'most fail with "context canceled"' if failed > 10 else f"{failed} fail"
    effect = "all renewed" if renewed == 20 else "most not renewed" if renewed < 10 else f"{renewed} renewed"
    print(f"{name}: {answers}, {effect}")
    return failed, renewed


async def main():
    member = await run("refresh, member", 32379, refresh)
    failed, renewed = await run("refresh, proxy", 32381, refresh)
    opened = await run("stream kept open, proxy", 32381, kept_open)
    assert member == opened == (0, 20) and renewed < 10 < failed, "this has changed"


asyncio.run(main())
PYTHON
