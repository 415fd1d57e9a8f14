"""Rounds that create, describe, configure and delete topics."""

from .round import GROUP, LONG_MS, TOPIC, UNKNOWN_TOPIC_ID, Round

SET, DELETE, APPEND, SUBTRACT = range(4)


class SettingsRound(Round):
    """Changes the `SETTINGS` of the resources of one `KIND`, which `some_names` draws."""

    def settings(self):
        names = self.some(self.SETTINGS, 0, 2)
        return [{"Name": name, "Value": self.pick(self.SETTINGS[name])} for name in names]

    def resources(self, draw):
        return [{"ResourceType": self.KIND, "ResourceName": name} | draw() for name in self.some_names()]

    def replace_settings(self):
        self.call(
            "AlterConfigs",
            Resources=self.resources(lambda: {"Configs": self.settings()}),
            ValidateOnly=self.percent(15),
        )

    def change_settings(self):
        def change(setting):
            is_list = setting["Value"] != "" and (setting["Name"] == "cleanup.policy" or self.percent(5))
            return setting | {"ConfigOperation": self.pick([SET, SET, SET, DELETE] + [APPEND, SUBTRACT] * 2 * is_list)}

        resources = self.resources(lambda: {"Configs": [change(it) for it in self.settings()]})
        self.call("IncrementalAlterConfigs", Resources=resources, ValidateOnly=self.percent(15))

    def describe_settings(self):
        resources = self.resources(lambda: {"ConfigurationKeys": self.pick([None, self.some(self.SETTINGS, 0)])})
        self.call("DescribeConfigs", Resources=resources, IncludeSynonyms=self.percent(50))

    def list_resources(self):
        self.call("ListConfigResources", ResourceTypes=self.pick([[], [self.KIND]]))

    def steps(self):
        return {self.replace_settings: 2, self.change_settings: 5, self.describe_settings: 5, self.list_resources: 1}


class TopicRound(SettingsRound):
    STEPS, KIND = 50, TOPIC
    SETTINGS = {
        "cleanup.policy": ["compact", "delete", "compact, delete", "", "never"],
        "retention.ms": ["-1", "86400000", " 3600000 ", "604800000", "-2"],
        "max.message.bytes": ["1000", "5000000", "many"],
        "message.timestamp.type": ["CreateTime", "LogAppendTime"],
        "min.compaction.lag.ms": ["0", "5000"],
        "max.compaction.lag.ms": ["1000", "9000"],
        "min.cleanable.dirty.ratio": ["0.25", "1", ".5"],
        "compression.type": ["producer", "zstd"],
        "preallocate": ["false", "FALSE"],
        "unknown.setting": ["1"],
    }

    def steps(self):
        steps = {self.create_some: 4, self.delete: 1, self.add_partitions: 2, self.metadata: 4, self.describe_page: 3}
        return super().steps() | steps | {self.describe_cluster: 1}

    def some_names(self):
        return self.some([*self.topics, self.named("c"), *self.mostly([], [self.named("not valid")])], most=2)

    def some_ids(self):
        return [{"Name": None, "TopicId": it} for it in self.some([*self.ids.values(), UNKNOWN_TOPIC_ID], most=2)]

    def create_some(self):
        def topic(name):
            counts = {"NumPartitions": self.mostly(2, -1, 0), "ReplicationFactor": self.mostly(1, -1, 0, 2)}
            placed = [{"PartitionIndex": self.mostly(0, 1), "BrokerIds": self.mostly([0], [7], [0, 0])}]
            assigned = {"NumPartitions": -1, "ReplicationFactor": -1, "Assignments": placed}
            return {"Name": name, "Configs": self.settings()} | self.mostly(counts, assigned)

        is_dry = self.percent(15)
        version = self.version("CreateTopics")
        self.call("CreateTopics", version, Topics=[topic(name) for name in self.some_names()], validateOnly=is_dry)
        asked = [{"Name": self.named(it)} for it in "abc"]
        found = self.call("Metadata", 12, Topics=asked, AllowAutoTopicCreation=False)["Topics"]
        self.ids |= {it["Name"]: it["TopicId"] for it in found if it["TopicId"]}

    def delete(self):
        names = self.some_names()
        self.call(
            "DeleteTopics",
            Topics=self.pick([[{"Name": it} for it in names], self.some_ids()]),
            TopicNames=names,
            TimeoutMs=LONG_MS,
        )

    def add_partitions(self):
        def topic(name):
            placed = self.mostly(None, [{"BrokerIds": [0]}], [{"BrokerIds": [7]}])
            return {"Name": name, "Count": self.random.randint(1, 5), "Assignments": placed}

        self.call(
            "CreatePartitions",
            Topics=[topic(it) for it in self.some_names()],
            TimeoutMs=LONG_MS,
            ValidateOnly=self.percent(15),
        )

    def metadata(self):
        version = self.version("Metadata", 4)
        topics = self.some_ids() if version >= 12 and self.percent(40) else [{"Name": it} for it in self.some_names()]
        self.call(
            "Metadata",
            version,
            Topics=topics,
            AllowAutoTopicCreation=False,
            IncludeTopicAuthorizedOperations=self.percent(30),
        )

    def describe_page(self):
        names = self.some_names()
        cursor = self.pick([None, {"TopicName": self.pick(names), "PartitionIndex": self.pick([0, 0, 1])}])
        limit = self.pick([1, 2, 3, 2000])
        self.call(
            "DescribeTopicPartitions",
            Topics=[{"Name": it} for it in names],
            Cursor=cursor,
            ResponsePartitionLimit=limit,
        )

    def describe_cluster(self):
        self.call("DescribeCluster")
        self.call("FindCoordinator", Key=self.group, CoordinatorKeys=self.some_names(), KeyType=self.pick([0, 1]))


class GroupSettingsRound(SettingsRound):
    STEPS, KIND = 40, GROUP
    SETTINGS = {
        "consumer.session.timeout.ms": ["45000", " 60000", "50000", "60001", "long"],
        "consumer.heartbeat.interval.ms": ["5000", "15000", "4999"],
        "share.session.timeout.ms": ["45000", "60000", "0"],
        "share.heartbeat.interval.ms": ["5000", "9000", "15001"],
        "share.record.lock.duration.ms": ["15000", "60000", "60001", "14999"],
        "share.delivery.count.limit": ["2", "10", "1", "11"],
        "share.partition.max.record.locks": ["100", "4000", "99", "4001"],
        "share.auto.offset.reset": [
            "earliest",
            "latest",
            "by_duration:PT1H",
            "by_duration:P2DT0.5S",
            "by_duration:1h",
            "none",
        ],
        "share.isolation.level": ["read_committed", "read_uncommitted", "READ_COMMITTED"],
        "share.renew.acknowledge.enable": ["true", "FALSE", "no"],
        "errors.deadletterqueue.copy.record.enable": ["true", "false"],
        "errors.deadletterqueue.topic.name": ["", "__internal"],
        "unknown.setting": ["1"],
    }

    def set_up(self):
        pass

    def some_names(self):
        return self.some([self.group, self.named("other")])
