"""Kills and power cuts, one at a time. The cluster has to recover from each without an operator.

A restart would hide a leak of memory, and a unit that is healed one of disk space. So the first process of each
kind is hit only by faults of the whole cluster, and those occur only before and after the levels are compared.
"""

import random

# A short absence ends before the server is removed from the layout, a long one makes it join again and be healed.
DOWN_SECONDS = [0, 0, 2, 15]


class Faults:
    def __init__(self, cluster, workers, seed):
        self.cluster, self.workers, self.random = cluster, workers, random.Random(seed)
        self.pending = []

    def inject_next(self, may_hit_all):
        """Takes the kinds of faults in a random order, so that each has occurred before one is repeated."""
        if not self.pending:
            self.pending = [(self.kill_front_end, protocol) for protocol in ["kafka", "etcd", "http"]]
            self.pending += [(self.kill_server, role) for role in ["logunit", "layout"]] + [(self.kill_sequencer,)]
            self.pending += [(self.cut_power, role) for role in ["logunit", "layout"]]
            self.random.shuffle(self.pending)
            if may_hit_all:
                self.pending.append((self.cut_all_power,))
        self.cluster.check_alive()
        fault, *arguments = self.pending.pop()
        fault(*arguments)
        self.cluster.wait_until_healthy(300, self.workers.sleep)

    def stay_down(self, fault, name):
        seconds = self.random.choice(DOWN_SECONDS)
        self.workers.say(f"{fault} of {name}, for {seconds} s")
        self.workers.count(f"faults: {fault} of {'machine' if name.isdigit() else name.split('-')[0]}")
        self.workers.sleep(seconds)

    def hit(self, fault, stop, name):
        stop([name])
        self.stay_down(fault, name)
        self.cluster.launch([name])

    def choose(self, role):
        return self.random.choice(self.cluster.servers(role)[1:])

    def kill_server(self, role):
        self.hit("kill", self.cluster.kill, self.choose(role))

    def cut_power(self, role):
        self.hit("power cut", self.cluster.cut_power, self.choose(role))

    def kill_sequencer(self):
        """Kills the active one, whichever that is: the death of a standby would test nothing."""
        # The first machine is spared, so it hands the role over.
        if self.cluster.sequencer() == "1":
            standby = self.random.choice(self.cluster.status()["standbys"])
            self.cluster.run("cluster", "set", f"sequencer={standby['address']}")
        self.hit("kill", self.cluster.kill, self.cluster.sequencer())

    def kill_front_end(self, protocol):
        self.hit("kill", self.cluster.kill, self.cluster.serving(protocol)[-1].name)

    def cut_all_power(self):
        names = list(self.cluster.processes())
        self.cluster.cut_power(names)
        self.stay_down("power cut", "everything")
        self.cluster.launch(names)
