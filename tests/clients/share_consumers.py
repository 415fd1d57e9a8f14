"""Two members of a share group work off jobs, first undisturbed, and then while each machine and a member are killed.

share_consumers.py MILONGA WORKER...

A worker gets the list of servers as its last argument. It reads the topic `jobs` in the group `workers`, and prints
each job with its delivery count. It rejects `bad-…`, releases `again-…` at the first delivery, and accepts the rest.
"""

import collections
import json
import sys

from harness import wait_until
from harness.cluster import Cluster, spawn
from harness.kafka import Kafka, check_delivery, flush
from harness.outages import outages

MILONGA, *WORKER = sys.argv[1:]
PARTITIONS = 6
GROUP_SETTINGS = {
    "share.auto.offset.reset": "earliest",
    "errors.deadletterqueue.topic.name": "dlq.jobs",
    "errors.deadletterqueue.copy.record.enable": "true",
}


class JobQueue:
    def __init__(self, cluster, kafka):
        kafka.create("jobs", PARTITIONS)
        kafka.create("dlq.jobs", 1, {"errors.deadletterqueue.group.enable": "true"})
        kafka.configure_group("workers", GROUP_SETTINGS)
        self.cluster, self.kafka, self.producer = cluster, kafka, kafka.producer()
        self.sent, self.output = [], cluster.home / "deliveries.log"
        self.workers = [self.start_worker(), self.start_worker()]

    def start_worker(self):
        with open(self.output, "a") as output:
            return spawn([*WORKER, self.kafka.settings["bootstrap.servers"]], stdout=output)

    def send_jobs(self):
        for kind in ["good"] * 8 + ["again", "bad"]:
            for partition in range(PARTITIONS):
                self.sent.append(f"{kind}-{len(self.sent)}")
                self.producer.produce("jobs", self.sent[-1], partition=partition, on_delivery=check_delivery)
        flush(self.producer)

    def deliveries(self):
        """Returns the delivery counts of each job."""
        counts = collections.defaultdict(list)
        for job, count in map(str.split, self.output.read_text().splitlines()):
            counts[job].append(int(count))
        return {job: sorted(it) for job, it in counts.items()}

    def is_finished(self):
        assert all(worker.poll() is None for worker in self.workers), "a worker has ended"
        # First, since a partition has no lag before its first fetch.
        if self.deliveries().keys() != set(self.sent):
            return False
        listed = self.cluster.attempt("group", "list", "-o", "json").stdout
        return [json.loads(line)["lag"] for line in listed.splitlines()] == [0]

    def work_off(self, event):
        self.send_jobs()
        wait_until(self.is_finished, 180, f"the jobs after {event}")
        print(f"{len(self.sent)} jobs were finished after {event}", flush=True)


with Cluster(MILONGA, kafka=3) as cluster:
    kafka = Kafka(*cluster.front_ends)
    queue = JobQueue(cluster, kafka)
    queue.work_off("the start")
    expected = {job: [1, 2] if job.startswith("again") else [1] for job in queue.sent}
    assert queue.deliveries() == expected, queue.deliveries()

    for name in outages(cluster):
        queue.work_off(f"the kill of {name}")
        # These are on their way at the next kill.
        queue.send_jobs()
    queue.workers.pop().kill()
    queue.work_off("the kill of a worker")

    deliveries = queue.deliveries()
    assert {job: deliveries[job] for job in expected} == expected, "a finished job came again"
    assert all(max(deliveries[job]) > 1 for job in queue.sent if job.startswith("again")), deliveries
    letters = sorted(it.value().decode() for it in kafka.read("dlq.jobs", 1))
    assert letters == sorted(job for job in queue.sent if job.startswith("bad")), letters
