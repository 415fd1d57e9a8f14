"""CoreDNS answers from keys in etcd, while each front end dies once. A name whose lease expires is unknown.

coredns.py PROGRAM
"""

import json
import os
import subprocess
import sys
import time

import dns.exception
import dns.message
import dns.query
import dns.rcode
import etcd3gw

PORTS = {number: int(os.environ[f"PORT_{number}"]) for number in (1, 2)}
DNS_PORT = int(subprocess.check_output(["free_ports.sh", "1"]))


def register(front_end, key, address, lease_seconds=None):
    client = etcd3gw.client("127.0.0.1", PORTS[front_end], api_path="/v3/", timeout=60)
    lease = lease_seconds and client.lease(lease_seconds)
    client.put(f"/skydns/test/{key}", json.dumps({"host": address}), lease=lease)


def resolve(name):
    """The addresses of a name, or the code of the error."""
    try:
        answer = dns.query.udp(dns.message.make_query(name, "A"), "127.0.0.1", 10, DNS_PORT)
    except (OSError, dns.exception.Timeout) as error:
        return repr(error)
    if answer.rcode() != dns.rcode.NOERROR:
        return dns.rcode.to_text(answer.rcode())
    return sorted(record.address for records in answer.answer for record in records)


def wait_for(name, wanted):
    end = time.monotonic() + 60
    while (found := resolve(name)) != wanted:
        assert time.monotonic() < end, (name, found)
        time.sleep(0.2)


configuration = os.path.join(os.environ["WORK"], "Corefile")
with open(configuration, "w") as file:
    endpoints = " ".join(f"http://127.0.0.1:{port}" for port in PORTS.values())
    print(
        f"test:{DNS_PORT} {{",
        "bind 127.0.0.1",
        "errors",
        "etcd {",
        f"endpoint {endpoints}",
        "}",
        "}",
        sep="\n",
        file=file,
    )
server = subprocess.Popen([sys.argv[1], "-conf", configuration])
try:
    addresses = ["192.0.2.0"]
    register(1, "web/0", addresses[0])
    wait_for("web.test", addresses)
    assert resolve("mail.test") == "NXDOMAIN"
    for killed, other in [(1, 2), (2, 1)]:
        subprocess.run(["front_end.sh", "kill", str(killed)], check=True)
        addresses.append(f"192.0.2.{killed}")
        register(other, f"web/{killed}", addresses[-1])
        wait_for("web.test", addresses)
        subprocess.run(["front_end.sh", "start", str(killed)], check=True)

    register(1, "mail", "192.0.2.9", lease_seconds=10)
    wait_for("mail.test", ["192.0.2.9"])
    wait_for("mail.test", "NXDOMAIN")
finally:
    server.kill()
