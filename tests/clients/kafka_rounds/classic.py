"""Rounds with a classic group. Each step goes through a whole rebalance, with other requests in each of its phases."""

import copy
import dataclasses

from . import codes
from .normal import errors_of
from .records import Producer
from .round import LONG_MS, Round
from .subscriptions import assignment, subscription

SHORT_TIMEOUT_MS = 4000
# The first version of each request that names a static member.
SINCE_STATIC = {"JoinGroup": 5, "SyncGroup": 3, "Heartbeat": 3, "LeaveGroup": 3, "OffsetCommit": 7}


@dataclasses.dataclass
class Member:
    number: int
    instance: str | None
    topics: list
    protocols: list
    id: str = ""
    session_ms: int = LONG_MS

    def fields(self):
        return {"MemberId": self.id, "GroupInstanceId": self.instance}


class GroupRound(Round):
    def set_up(self):
        super().set_up()
        self.transaction = {"TransactionalId": self.named("x")}
        self.producer = Producer(self.call("InitProducerId", TransactionTimeoutMs=LONG_MS, **self.transaction))

    def commit_in_transaction(self, **member):
        sender = self.transaction | self.producer.fields()
        version = self.version("TxnOffsetCommit", 5)
        response = self.call("TxnOffsetCommit", version, GroupId=self.group, Topics=self.offsets(), **sender, **member)
        self.producer = Producer(self.call("EndTxn", 5, Committed=not errors_of(response), **sender))


class ClassicRound(GroupRound):
    STEPS, REBALANCE_MS, SYNC_PERCENT = 14, LONG_MS, 85

    def set_up(self):
        super().set_up()
        self.members, self.former = [], [Member(0, None, self.topics, ["range"], "stranger")]
        self.generation, self.leader, self.protocol = 0, None, "range"
        # The JoinGroup of each member that waits, by its number.
        self.joining = {}
        self.probe()

    def steps(self):
        if not self.members:
            return {self.add: 1}
        return {self.add: 4 - len(self.members), self.rejoin: 2, self.restart: 2, self.leave: 2, self.join_in_vain: 1}

    def version_for(self, api, member):
        return self.version(api, SINCE_STATIC[api] if member.instance else 0)

    def described(self, server):
        return server.call("DescribeGroups", 5, Groups=[self.group])["Groups"][0]

    def is_preparing(self, server):
        return self.described(server)["GroupState"] == "PreparingRebalance"

    def new_member(self, **fields):
        # All prefer the same protocol, since chance decides a tie in Kafka.
        number, protocols = next(self.numbers), self.pick([["range"], ["sticky", "range"]])
        return Member(number, self.pick([None, f"instance-{number}"]), self.some(self.topics), protocols, **fields)

    def join_request(self, member):
        protocols = [{"Name": name, "Metadata": subscription(member.topics)} for name in member.protocols]
        timeouts = {"SessionTimeoutMs": member.session_ms, "RebalanceTimeoutMs": self.REBALANCE_MS}
        return {"GroupId": self.group, "ProtocolType": "consumer", "Protocols": protocols} | timeouts | member.fields()

    def begin_join(self, member):
        version = self.version("JoinGroup", 5 if member.instance else int(self.REBALANCE_MS != LONG_MS))
        if version >= 4 and not member.id and not member.instance:
            response = self.call("JoinGroup", version, **self.join_request(member))
            assert errors_of(response) == {codes.MEMBER_ID_REQUIRED}, response
            member.id = response["MemberId"]
        self.joining[member.number] = self.comparison.begin(
            "JoinGroup", version, member.number, self.join_request(member)
        )

    def finish_joins(self):
        for member in self.members:
            if member.number in self.joining:
                response = self.comparison.finish(self.joining.pop(member.number))
                assert not errors_of(response), response
                member.id, self.generation, self.protocol = (
                    response["MemberId"],
                    response["GenerationId"],
                    response["ProtocolName"],
                )
                if response["Leader"] == member.id:
                    self.leader = member

    def join(self, member):
        self.begin_join(member)
        has_others = len(self.members) > 1
        self.comparison.await_both(
            lambda it: it.channels[member.number].has_response() or has_others and self.is_preparing(it), "a join"
        )
        self.rebalance()

    def rebalance(self):
        self.describe_classic()
        if self.is_preparing(self.comparison.kafka):
            self.probe()
            for member in self.members:
                if member.number not in self.joining:
                    self.begin_join(member)
        self.finish_joins()
        self.probe()
        # Sometimes the next change comes before the assignments.
        if self.percent(self.SYNC_PERCENT):
            self.sync(self.members)
            self.probe()

    def assignment(self, _member):
        return assignment({self.topics[0]: [self.random.randrange(100)]})

    def sync_request(self, member):
        protocol = {"ProtocolType": "consumer", "ProtocolName": self.protocol}
        return {"GroupId": self.group, "GenerationId": self.generation} | protocol | member.fields()

    def sync(self, members):
        sent = []
        for member in self.random.sample(members, len(members)):
            assignments = [
                {"MemberId": it.id, "Assignment": self.assignment(it)} for it in self.members if member is self.leader
            ]
            request = self.sync_request(member) | {"Assignments": assignments}
            sent.append(
                self.comparison.begin("SyncGroup", self.version_for("SyncGroup", member), member.number, request)
            )
        for request in sent:
            self.comparison.finish(request)

    def add(self, **fields):
        self.members.append(self.new_member(**fields))
        self.join(self.members[-1])

    def rejoin(self):
        member = self.pick(self.members)
        member.topics = self.pick([member.topics, self.some(self.topics)])
        self.join(member)

    def restart(self):
        """Keeps the topics of the static member: only Milonga would rebalance for others."""
        for member in self.some([it for it in self.members if it.instance], most=1):
            self.former.append(copy.copy(member))
            self.comparison.facts["replaced member"], member.id = member.id, ""
            self.join(member)

    def remove(self, member):
        self.members.remove(member)
        self.former.append(member)

    def leave(self):
        # Chance would choose among several new leaders.
        member = self.pick([it for it in self.members if it is not self.leader or len(self.members) <= 2])
        self.send_leave(dataclasses.replace(member, id="") if member.instance and self.percent(50) else member)
        self.remove(member)
        self.rebalance()

    def send_leave(self, member):
        self.call(
            "LeaveGroup",
            self.version_for("LeaveGroup", member),
            GroupId=self.group,
            MemberId=member.id,
            Members=[member.fields()],
        )

    def join_in_vain(self):
        faults = [
            {"SessionTimeoutMs": 999},
            {"SessionTimeoutMs": 1_800_001},
            {"ProtocolType": "connect"},
            {"GroupId": ""},
        ]
        faults += [{"Protocols": [{"Name": "other"}]}, self.pick(self.former).fields()]
        self.call("JoinGroup", **self.join_request(self.new_member()) | self.pick(faults))

    def probe(self):
        steps = {self.heartbeat: 5, self.commit_as_member: 7, self.sync_late: 2, self.leave_again: 1}
        for _ in range(self.random.randrange(6)):
            self.draw(self.group_admin_steps() | steps)

    def delete_offsets(self):
        """During a rebalance, each server goes by the subscriptions of another generation."""
        if "Rebalance" not in self.described(self.comparison.kafka)["GroupState"]:
            super().delete_offsets()

    def sender(self):
        members = [it for it in self.members if it.number not in self.joining] or self.former
        return self.mostly(self.pick(members), *self.former), self.mostly(
            self.generation, self.generation + 1, max(0, self.generation - 1)
        )

    def heartbeat(self):
        member, generation = self.sender()
        self.call(
            "Heartbeat",
            self.version_for("Heartbeat", member),
            GroupId=self.group,
            GenerationId=generation,
            **member.fields(),
        )

    def commit_as_member(self):
        member, generation = self.sender()
        fields = member.fields() | {"GenerationIdOrMemberEpoch": generation}
        if self.percent(30):
            self.commit_in_transaction(**self.mostly(fields, {}))
        else:
            self.commit(self.version_for("OffsetCommit", member), **fields)

    def sync_late(self):
        member, _ = self.sender()
        generation = self.generation - (not self.is_preparing(self.comparison.kafka))
        self.call(
            "SyncGroup",
            self.version_for("SyncGroup", member),
            **self.sync_request(member) | {"GenerationId": generation},
        )

    def leave_again(self):
        self.send_leave(self.pick(self.former))


class ClassicTimeoutRound(ClassicRound):
    """Members miss their heartbeats, or a phase of a rebalance. Nothing else is sent while a timeout runs."""

    STEPS, REBALANCE_MS, SYNC_PERCENT = 3, SHORT_TIMEOUT_MS, 100

    def probe(self):
        pass

    def steps(self):
        return {self.miss_heartbeats: 1, self.miss_join: 1, self.miss_sync: 1} if self.members else {self.add: 1}

    def expire(self, member):
        self.await_removal(member.id, "DescribeGroups", 5, Groups=[self.group])
        self.remove(member)
        self.rebalance()
        super().probe()

    def miss_heartbeats(self):
        self.add(session_ms=SHORT_TIMEOUT_MS)
        self.expire(self.members[-1])

    def miss_join(self):
        """A static member stays until its session ends, and gets an assignment."""
        self.add()
        self.begin_join(self.leader)
        self.finish_joins()
        self.sync([self.leader])
        self.describe_classic()
        self.send_leave(self.members[-1])
        self.expire(self.members[-1])

    def miss_sync(self):
        self.begin_join(self.leader)
        self.finish_joins()
        self.expire(self.leader)
