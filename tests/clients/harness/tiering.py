"""Tiered topics: a store behind a slow link, and waits for their records to leave the disks."""

import contextlib
import json
import os
import socket
import threading
import time

from . import wait_until
from .cluster import free_port

METHODS = (b"GET ", b"PUT ", b"POST ", b"HEAD ", b"DELETE ")


def tiered(local_bytes):
    """Returns the settings of a topic that is kept forever, with so many bytes of each partition on the disks."""
    return {"remote.storage.enable": "true", "retention.ms": -1, "local.retention.bytes": local_bytes}


def stream_of(cluster, topic):
    streams = map(json.loads, cluster.run("stream", "list", "-o", "json").splitlines())
    return next(it for it in streams if (it["name"] or "").startswith(f"kafka/{topic}@"))


def await_offload(cluster, topic, size):
    """Waits until only the archive has at least so many bytes of a topic."""
    wait_until(lambda: stream_of(cluster, topic)["offloaded_bytes"] >= size, 600, f"the offload of {topic}")


class SlowLink:
    """A proxy of a store, which delays each request and counts the answers. New processes get its address."""

    def __init__(self, store):
        self.store, self.delay_seconds, self.requests, self.fetched_bytes = store, 0, 0, 0

    def __enter__(self):
        port = free_port()
        self.listener = socket.create_server(("127.0.0.1", port), backlog=1024)
        os.environ["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{port}"
        threading.Thread(target=self.accept, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=[self.listener.accept()[0]], daemon=True).start()

    def serve(self, client):
        with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", self.store.port)) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            answers = threading.Thread(target=self.pass_answers, args=[server, client], daemon=True)
            answers.start()
            try:
                self.pass_requests(client, server)
            finally:
                server.shutdown(socket.SHUT_RDWR)
                answers.join()

    def pass_requests(self, client, server):
        while data := client.recv(1 << 20):
            # No client sends a request before it has the last answer, so each begins a read.
            if data.startswith(METHODS):
                self.requests += 1
                time.sleep(self.delay_seconds)
            server.sendall(data)

    def pass_answers(self, server, client):
        buffer = memoryview(bytearray(1 << 20))
        with contextlib.suppress(OSError):
            while count := server.recv_into(buffer):
                self.fetched_bytes += count
                client.sendall(buffer[:count])
        with contextlib.suppress(OSError):
            client.shutdown(socket.SHUT_RDWR)
