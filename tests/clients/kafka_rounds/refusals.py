"""A user with given grants sends each request that both servers offer, about things that exist and things that do not."""

import re

from .batches import TRANSACTIONAL
from .comparison import LISTS
from .normal import errors_of, key_of, values_of
from .round import GROUP, LONG_MS, TOPIC, UNKNOWN_TOPIC_ID, Round

PASSWORD = "correct-horse"
# For a topic, a group, the cluster and a transactional id.
REFUSALS = {29, 30, 31, 53}
RESOURCES = {"topic": 2, "group": 3, "cluster": 4, "transaction": 5}
OPERATIONS = {
    "All": 2,
    "Read": 3,
    "Write": 4,
    "Create": 5,
    "Delete": 6,
    "Alter": 7,
    "Describe": 8,
    "ClusterAction": 9,
    "DescribeConfigs": 10,
    "AlterConfigs": 11,
    "IdempotentWrite": 12,
}
LITERAL, PREFIXED, DENY, ALLOW, BROKER = 3, 4, 2, 3, 4
# These would remove what the other requests are about.
LAST = ["DeleteGroups", "DeleteTopics"]


class RefusalRound(Round):
    """Compares the places and codes of errors if either server refuses, and otherwise what they say is permitted.

    The user has the name of the round. `grants` has a resource, an operation, and ALLOW or DENY for each ACL.
    """

    def __init__(self, comparison, specifications, grants):
        super().__init__(comparison)
        self.specifications, self.grants = specifications, grants

    def run(self):
        self.set_up()
        ours, theirs = self.comparison.offered
        for api in sorted(ours.keys() - {"SaslHandshake", "SaslAuthenticate", *LAST}) + LAST:
            versions = ours[api] & theirs[api]
            for version in sorted({min(versions), self.version(api), max(versions)}):
                for topic in self.topics[0], self.named(f"missing-{api}-{version}"):
                    for variant in self.variants(api, version):
                        self.compare(api, version, self.request(api, self.values(topic) | variant))

    def set_up(self):
        self.call("CreateAcls", Creations=[self.acl(*grant) for grant in self.grants])
        # This also waits until Kafka has the ACLs.
        self.create(self.topics[0], 1)
        for api, version in ("OffsetCommit", 8), ("InitProducerId", 4):
            assert not errors_of(self.call(api, version, **self.request(api, self.values(self.topics[0]))))
        for server in self.comparison.servers:
            assert not errors_of(log_in(server.channels["user"], self.comparison.name, PASSWORD))

    def acl(self, resource, operation, permission):
        name, pattern = ("kafka-cluster", LITERAL) if resource == "cluster" else (self.named(""), PREFIXED)
        return {
            "ResourceType": RESOURCES[resource],
            "ResourceName": name,
            "ResourcePatternType": pattern,
            "Host": "*",
            "Principal": f"User:{self.comparison.name}",
            "Operation": OPERATIONS[operation],
            "PermissionType": permission,
        }

    def values(self, topic):
        """Returns the values of fields, by patterns for their names. The last match counts."""
        return {
            "Name|Topic|TopicName|.*TopicNames|ResourceName.*": topic,
            "TopicId": self.ids.get(topic, UNKNOWN_TOPIC_ID),
            "GroupIds?|Groups|GroupsNames|Key|CoordinatorKeys": self.group,
            ".*TransactionalIds?": self.named("transaction"),
            "(?i).*TimeoutMs": LONG_MS,
            "(?i)Include.*Operations|ValidateOnly": True,
            "Acks|ReplicaId|Timestamp": -1,
            "NumPartitions|ReplicationFactor|MaxRecords|BatchSize": 1,
            "ResourceTypes?": TOPIC,
            "Records": self.batch(),
            "AllowAutoTopicCreation": False,
            "Assignments|Configs|ForgottenTopicsData|.*(States?|Types|Id)Filters?|Upsertions|Components": [],
        }

    def variants(self, api, version):
        """Returns further values, for each form of the request that has rules of its own."""
        share = {"GroupIds?": self.named("share")}
        member = {"MemberId": "bWlsb25nYS1jbGllbnRzMQ"}
        if api.endswith("Configs"):
            others = (GROUP, self.group), (BROKER, "")
            return [{}, *({"ResourceType": kind, "ResourceName": name} for kind, name in others)]
        if api.endswith("Acls"):
            return [
                {f"{field}(Filter)?": value for field, value in self.acl("topic", "Read", ALLOW).items()}
                | {"Principal.*": "User:other", "PatternTypeFilter": PREFIXED}
            ]
        if "Share" in api:
            return [share | member]
        by_name, by_id = {"TopicId": 0}, {"Name": None}
        return {
            "AlterClientQuotas": [
                {"EntityType": "user", "EntityName": self.comparison.name, "Key": "producer_byte_rate", "Value": 1e9}
            ],
            "ConsumerGroupDescribe": [{"GroupIds": self.named("consumers")}],
            "ConsumerGroupHeartbeat": [member | {"GroupId": self.named("consumers"), "TopicPartitions": []}],
            "DeleteTopics": [by_id] * (version >= 6) + [by_name],
            "FindCoordinator": [{}, {"KeyType": 1}],
            "InitProducerId": [{}, {"TransactionalId": None}],
            "JoinGroup": [member | {"ProtocolType": "other"}],
            "Metadata": [by_id] * (version >= 12) + [by_name, by_name | {"AllowAutoTopicCreation": True}],
            "OffsetDelete": [{}, {"GroupId": self.named("missing")}],
            "Produce": [
                {"TransactionalId": None},
                {"Records": self.batch(TRANSACTIONAL, ProducerId=1 << 40, ProducerEpoch=0, Sequence=0)},
            ],
            "SyncGroup": [{"ProtocolType|ProtocolName": "other"}],
        }.get(api, [{}])

    def request(self, api, values):
        specification = self.specifications[f"{api}Request"]
        structs = {it["name"]: it["fields"] for it in specification.get("commonStructs", [])}
        return fill(specification["fields"], structs, values)

    def compare(self, api, version, request):
        comparison = self.comparison
        comparison.begin(api, version, "user", request)
        responses = [server.receive(api, "user") for server in comparison.servers]
        print(f"{api} {version} {request}\n  Milonga: {responses[0]}\n  Kafka: {responses[1]}", file=comparison.log)
        comparison.calls[api, version] += 1
        comparison.codes |= errors_of(responses[1])
        if api == "DeleteTopics" and not errors_of(responses[1]):
            comparison.await_metadata()
        if errors_of(responses) & REFUSALS:
            ours, theirs = (sorted(placed_errors(it)) for it in responses)
        else:
            ours, theirs = ([] if errors_of(responses) else permitted(api, it) for it in responses)
        if ours != theirs:
            comparison.failures.setdefault(
                f"{api}: Milonga {ours}, Kafka {theirs}", f"{comparison.name}, version {version}"
            )


def log_in(connection, user, password):
    connection.call("SaslHandshake", 1, {"Mechanism": "PLAIN"})
    return connection.call("SaslAuthenticate", 2, {"AuthBytes": f"\0{user}\0{password}"})


def fill(fields, structs, values):
    """Returns a message in which each list has one element, unless its value is the empty list."""
    message = {}
    for field in fields:
        name, kind = field["name"], field["type"]
        found = [value for pattern, value in values.items() if re.fullmatch(pattern, name)][-1:]
        if not kind.startswith("[]") or found == [[]]:
            message |= {name: it for it in found}
        elif inner := field.get("fields") or structs.get(kind[2:]):
            message[name] = [fill(inner, structs, values)]
        else:
            message[name] = found or ["" if kind == "[]string" else 0]
    return message


def placed_errors(message, path=""):
    if isinstance(message, list):
        for item in message:
            yield from placed_errors(item, path)
    elif isinstance(message, dict):
        for name, value in message.items():
            yield from placed_errors(value, f"{path}/{name}")
    elif path.endswith("ErrorCode") and message:
        yield f"{path} {message}"


def permitted(api, response):
    listed = response[LISTS[api]] if api in LISTS else []
    return [*values_of(response, "AuthorizedOperations"), *(key_of(it).rpartition("-")[2] for it in listed)]
