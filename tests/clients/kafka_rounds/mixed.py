"""Rounds in which members of both protocols come and go in one group."""

import copy

from .classic import ClassicRound
from .consumer import ConsumerRound
from .subscriptions import assignment


class MixedRound(ClassicRound, ConsumerRound):
    """Classic members are static: the ids that a server chooses for others would decide the order of the ranges."""

    # Milonga converts the last generation with assignments, and lets its members name a later one. None is drawn.
    STEPS, SYNC_PERCENT = 60, 100

    def set_up(self):
        super().set_up()
        self.generations = {}

    def new_member(self):
        member = super().new_member()
        member.instance, member.protocols = f"instance-{member.number}", ["range"]
        return member

    def assignment(self, member):
        owners = {topic: it for it in self.members for topic in it.topics}
        return assignment({topic: range(self.sizes[topic]) for topic in member.topics if owners[topic] is member})

    def probe(self):
        pass

    def steps(self):
        if not self.consumers:
            return ClassicRound.steps(self) | {self.upgrade: 3}
        steps = ConsumerRound.steps(self) | {self.remove_consumer: 6, self.add_classic: 3 * (len(self.members) < 2)}
        return steps | ({self.follow: 15, self.remove_classic: 1, self.restart_classic: 1} if self.members else {})

    def upgrade(self):
        self.generations = {it.number: self.generation for it in self.members}
        if not self.members:
            self.mostly_delete()
        self.add_consumer()
        self.describe_consumers()

    def remove_consumer(self):
        # Chance would choose the leader of several classic members.
        while len(self.consumers) == 1 and len(self.members) > 1:
            self.remove_classic()
        if len(self.consumers) == 1 and self.members:
            # Milonga converts the group only once its classic members have reached its epoch.
            self.join_mixed(self.members[0])
        super().remove_consumer()
        if self.members and not self.consumers:
            self.comparison.facts["was converted"] = True
            self.describe_classic()
            self.join(self.members[0])
            del self.comparison.facts["was converted"]
        elif not self.consumers:
            self.mostly_delete()

    def mostly_delete(self):
        """Only then do both servers count generations from the beginning."""
        self.comparison.facts["kept while empty"] = is_kept = self.percent(10)
        if not is_kept:
            self.delete_group()

    def join_mixed(self, member):
        self.begin_join(member)
        self.finish_joins()
        self.generations[member.number], self.leader = self.generation, None
        self.sync([member])

    def add_classic(self):
        self.members.append(self.new_member())
        self.join_mixed(self.members[-1])

    def restart_classic(self):
        member = self.pick(self.members)
        self.former.append(copy.copy(member))
        member.id = ""
        self.join_mixed(member)

    def remove_classic(self):
        member = self.pick(self.members)
        self.send_leave(member)
        self.remove(member)
        self.reassign()

    def sender(self):
        member = self.mostly(self.pick(self.members), *self.former)
        return member, self.generations.get(member.number, 1) + self.mostly(0, -1)

    def follow(self):
        self.heartbeat()
        self.commit_as_member()
        if self.percent(50):
            self.join_mixed(self.pick(self.members))
