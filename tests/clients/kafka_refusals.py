"""Compares the refusals of Milonga with those of Apache Kafka 4.4.0, which has SASL and its StandardAuthorizer.

    kafka_refusals.py MILONGA JARS_OF_KAFKA [USER...]

Anonymous clients may do everything at both servers, and prepare a round for each user.
"""

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor

from harness.apache_kafka import single_broker
from harness.cluster import Cluster, free_port, scratch_folder
from harness.kafka_wire import Connection, load_specifications
from kafka_rounds.comparison import Comparison, prepare_kafka
from kafka_rounds.known import KAFKA_SETTINGS
from kafka_rounds.refusals import ALLOW, DENY, PASSWORD, REFUSALS, RefusalRound, log_in

OPERATIONS = {
    "topic": "Read Write Create Delete Alter Describe DescribeConfigs AlterConfigs",
    "group": "Read Delete Describe DescribeConfigs AlterConfigs",
    "transaction": "Write Describe",
    "cluster": "Create Delete Alter Describe ClusterAction DescribeConfigs AlterConfigs IdempotentWrite",
}


def users():
    """Yields names with their grants: for each operation, one that has only that on its resource, and one that lacks only that."""
    everything = [(resource, "All", ALLOW) for resource in OPERATIONS]
    yield "nothing", [("topic", "All", DENY)]
    for resource, operations in OPERATIONS.items():
        others = [it for it in everything if it[0] != resource and "cluster" not in (it[0], resource)]
        yield f"no_{resource}", [it for it in everything if it[0] not in (resource, "cluster")]
        for operation in operations.split():
            yield f"only_{resource}_{operation}", [*others, (resource, operation, ALLOW)]
            yield f"denied_{resource}_{operation}", [*everything, (resource, operation, DENY)]


def kafka_settings():
    passwords = " ".join(f'user_{name}="{PASSWORD}"' for name, _ in users())
    return KAFKA_SETTINGS | {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": f"org.apache.kafka.common.security.plain.PlainLoginModule required {passwords};",
    }


def failed_logins(address):
    """Returns the code for each way to fail. The connection must end after it."""
    attempts = [
        lambda it: log_in(it, "nothing", "wrong"),
        lambda it: log_in(it, "nothing", ""),
        lambda it: log_in(it, "unknown", PASSWORD),
        lambda it: it.call("SaslHandshake", 1, {"Mechanism": "GSSAPI"}),
        lambda it: [it.call("SaslHandshake", 1, {"Mechanism": "PLAIN"}) for _ in range(2)][1],
    ]
    codes = []
    for attempt in attempts:
        with contextlib.closing(Connection(specifications, address)) as connection:
            codes.append(attempt(connection)["ErrorCode"])
            assert not connection.reader.read(1)
    return codes


def run_round(user):
    cluster.attempt("user", "add", user, "--password-stdin", stdin=PASSWORD).check_returncode()
    with contextlib.closing(Comparison(specifications, (milonga, kafka), user, folder / f"{user}.log")) as comparison:
        comparison.kafka.channels["user"] = Connection(specifications, kafka_sasl)
        RefusalRound(comparison, specifications, dict(users())[user]).run()
    return comparison


def compare():
    with ThreadPoolExecutor(4) as pool:
        rounds = list(pool.map(run_round, sys.argv[3:] or dict(users())))
    apis = {api for it in rounds for api, _ in it.calls}
    print(f"compared: {sum(it.calls.total() for it in rounds)} responses of {len(apis)} APIs, for {len(rounds)} users")
    failures = {kind: example for it in rounds for kind, example in it.failures.items()}
    for kind, example in sorted(failures.items()):
        print(f"DIFFERENT: {kind}: {example}")
    ours, theirs = failed_logins(milonga), failed_logins(kafka_sasl)
    assert ours == theirs, (ours, theirs)
    assert not failures, "each user has a log"
    assert sys.argv[3:] or REFUSALS <= set().union(*(it.codes for it in rounds))


specifications = load_specifications(sys.argv[2])
with scratch_folder("refusals") as folder, Cluster(sys.argv[1], machines=1, kafka=1) as cluster:
    milonga, kafka_sasl = cluster.front_ends[0].address, f"127.0.0.1:{free_port()}"
    with single_broker(sys.argv[2], folder, kafka_settings(), [f"SASL_PLAINTEXT://{kafka_sasl}"]) as kafka:
        prepare_kafka(specifications, kafka)
        compare()
