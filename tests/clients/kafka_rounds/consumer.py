"""Rounds with a group of the `consumer` protocol."""

import dataclasses

from .classic import GroupRound
from .normal import errors_of
from .round import LONG_MS

JOINING, LEAVING, AWAY = 0, -1, -2


@dataclasses.dataclass
class Consumer:
    id: str
    instance: str | None
    topics: list
    epoch: int = JOINING
    first_epoch: int = 1
    assigned: list = dataclasses.field(default_factory=list)


class ConsumerRound(GroupRound):
    """Uses the assignor `range`, whose result does not depend on chance."""

    def set_up(self):
        super().set_up()
        self.consumers, self.former_consumers = [], [Consumer("stranger", None, self.topics, 1)]

    def steps(self):
        steps = self.group_admin_steps() | {
            self.add_consumer: 2 * max(0, 3 - len(self.consumers)),
            self.beat_in_vain: 3,
        }
        steps |= {self.commit_as_consumer: 8, self.fetch_as_consumer: 2, self.describe_consumers: 6}
        if self.consumers:
            steps |= {
                self.acknowledge: 20,
                self.keep_alive: 5,
                self.subscribe: 3,
                self.join_again: 1,
                self.change_topic: 1,
            }
            steps |= {self.remove_consumer: 2, self.restart_consumer: 2}
        return steps

    def send_beat(self, consumer, **fields):
        usual = {
            "GroupId": self.group,
            "MemberId": consumer.id,
            "MemberEpoch": consumer.epoch,
            "InstanceId": consumer.instance,
        }
        self.comparison.facts |= {"assigned": consumer.assigned, "is member": consumer in self.consumers}
        if fields.get("MemberEpoch") == JOINING:
            self.comparison.facts.setdefault("racks", {})[consumer.id] = fields.get("RackId")
        return self.call("ConsumerGroupHeartbeat", **usual | fields)

    def beat(self, consumer, **fields):
        response = self.send_beat(consumer, **fields)
        if not errors_of(response):
            consumer.epoch = response["MemberEpoch"]
            if response["Assignment"]:
                consumer.assigned = response["Assignment"]["TopicPartitions"]
        return not errors_of(response)

    def joining_fields(self, consumer):
        fields = {
            "MemberEpoch": JOINING,
            "RebalanceTimeoutMs": LONG_MS,
            "TopicPartitions": [],
            "ServerAssignor": "range",
        }
        return fields | {"SubscribedTopicNames": consumer.topics}

    def new_consumer(self):
        number = next(self.numbers)
        return Consumer(f"member-{number}", self.pick([None, f"instance-{number}"]), self.some(self.topics))

    def add_consumer(self, consumer=None):
        consumer = consumer or self.new_consumer()
        if self.beat(consumer, RackId=self.mostly(None, "rack"), **self.joining_fields(consumer)):
            self.consumers.append(consumer)
            consumer.first_epoch = consumer.epoch

    def acknowledge(self):
        consumer = self.pick(self.consumers)
        fields = {"MemberEpoch": consumer.epoch, "TopicPartitions": consumer.assigned}
        self.beat(consumer, **fields)
        if self.percent(15):
            # The response was lost, so the client sends all fields.
            self.beat(consumer, **self.joining_fields(consumer) | fields)

    def keep_alive(self):
        self.beat(self.pick(self.consumers))

    def subscribe(self):
        consumer = self.pick(self.consumers)
        consumer.topics = self.some([*self.topics, self.named("missing")])
        self.beat(consumer, SubscribedTopicNames=consumer.topics)

    def join_again(self):
        consumer = self.pick(self.consumers)
        if not consumer.instance or self.percent(15):
            self.beat(consumer, **self.joining_fields(consumer))

    def change_topic(self):
        """Milonga notices the change at the next heartbeat of a subscriber, and Kafka at that of any member."""
        consumer = self.pick(self.consumers)
        for topic in self.some([it for it in consumer.topics if it in self.topics], most=1):
            self.pick([self.grow, self.create_again])(topic)
            self.beat(consumer)

    def retire(self, consumer):
        self.consumers.remove(consumer)
        self.former_consumers.append(consumer)

    def remove_consumer(self):
        consumer = self.pick(self.consumers)
        if consumer.instance and self.percent(50):
            self.call(
                "LeaveGroup",
                self.version("LeaveGroup", 3),
                GroupId=self.group,
                Members=[{"GroupInstanceId": consumer.instance}],
            )
        else:
            self.send_beat(consumer, MemberEpoch=LEAVING)
        self.retire(consumer)
        self.reassign()

    def reassign(self):
        """After a member has left, Milonga assigns at once, and Kafka at the next heartbeat."""
        if self.consumers:
            self.keep_alive()

    def restart_consumer(self):
        for consumer in self.some([it for it in self.consumers if it.instance], most=1):
            if self.percent(80):
                self.send_beat(consumer, MemberEpoch=AWAY)
                self.retire(consumer)
                self.describe_consumers()
            self.add_consumer(
                Consumer(f"member-{next(self.numbers)}", consumer.instance, self.mostly(consumer.topics, self.topics))
            )

    def beat_in_vain(self):
        if self.percent(60):
            consumer = self.pick(self.consumers + self.former_consumers)
            self.send_beat(consumer, MemberEpoch=consumer.epoch + 1)
        else:
            consumer = self.new_consumer()
            faults = [
                {"ServerAssignor": "other"},
                {"RebalanceTimeoutMs": -1},
                {"SubscribedTopicNames": None},
                {"GroupId": ""},
            ]
            self.send_beat(consumer, **self.joining_fields(consumer) | self.pick(faults))

    def sending_consumer(self):
        consumer = self.mostly(self.pick(self.consumers or self.former_consumers), *self.former_consumers)
        return consumer, max(consumer.first_epoch, consumer.epoch + self.pick([0, 0, 0, -1, -2, 1]))

    def commit_as_consumer(self):
        consumer, epoch = self.sending_consumer()
        fields = {"MemberId": consumer.id, "GroupInstanceId": consumer.instance, "GenerationIdOrMemberEpoch": epoch}
        if self.percent(30):
            self.commit_in_transaction(**self.mostly(fields, {}))
        else:
            self.commit(self.version("OffsetCommit", 8), **fields)

    def fetch_as_consumer(self):
        consumer, epoch = self.sending_consumer()
        self.fetch_offsets(MemberId=consumer.id, MemberEpoch=epoch)
