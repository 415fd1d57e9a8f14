"""A real Apache Kafka, started from a folder with its jars. Each broker is also a controller."""

import contextlib
import subprocess
from pathlib import Path

from . import wait_until
from .cluster import is_open, spawn

SINGLE_BROKER = {
    "offsets.topic.replication.factor": 1,
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
    "share.coordinator.state.topic.replication.factor": 1,
    "share.coordinator.state.topic.min.isr": 1,
    "share.coordinator.state.topic.num.partitions": 1,
}


def java(jars, *arguments):
    return ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{jars}/*", *arguments]


def format_broker(jars, folder, node, address, controllers, settings, listeners=()):
    """Prepares the files of a broker, and returns its command. `controllers` has the addresses of those nodes."""
    controller = [f"CONTROLLER://{controllers[node]}"] if node in controllers else []
    usual = {
        "process.roles": "broker,controller" if controller else "broker",
        "node.id": node,
        "controller.quorum.voters": ",".join(f"{number}@{voter}" for number, voter in controllers.items()),
        "controller.listener.names": "CONTROLLER",
        "listeners": ",".join([f"PLAINTEXT://{address}", *controller, *listeners]),
        "log.dirs": folder / f"broker-{node}",
    }
    config = folder / f"broker-{node}.properties"
    config.write_text("".join(f"{name}={value}\n" for name, value in (usual | settings).items()))
    command = java(jars, "kafka.tools.StorageTool", "format", "-t", "bWlsb25nYS1jbGllbnRzMQ", "-c", config)
    done = subprocess.run(command, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stdout + done.stderr
    return java(jars, "kafka.Kafka", config)


@contextlib.contextmanager
def single_broker(jars, folder, settings=None, listeners=()):
    """Runs a cluster of the one broker 0, and yields its address. `listeners` has the URLs of further ports."""
    ports = subprocess.check_output([Path(__file__).parent.with_name("free_ports.sh"), "2"], text=True).split()
    address, controller = (f"127.0.0.1:{port}" for port in ports)
    command = format_broker(jars, folder, 0, address, {0: controller}, SINGLE_BROKER | (settings or {}), listeners)
    output = folder / "broker-0.log"
    with open(output, "w") as log, spawn(command, stdout=log, stderr=log) as process:
        try:
            wait_until(lambda: process.poll() is not None or is_open(int(ports[0])), 180, "Kafka")
            assert process.poll() is None, output.read_text()[-2000:]
            yield address
        finally:
            process.kill()
