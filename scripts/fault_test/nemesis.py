"""The faults, and the order in which they strike.

We draw them from a shuffled deck, so that even a short run has every kind. After each one, we
repair everything and wait until all members accept writes again. So the next fault always meets a
working cluster, and a slow machine makes a run longer rather than emptier.

A fault that has no effect tests nothing. So rules that only hit some packets stay until they have
done so, and a follower falls behind until it has really needed a snapshot.
"""

import collections
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from . import network
from .cluster import Stuck
from .subjects import OPERATOR_TIMEOUT, Connection, Unanswered

# The range of seconds for which a fault lasts. An election takes up to one.
DURATION = (1.5, 3)

FAULTS = {}


def fault(method):
    FAULTS[method.__name__.replace("_", "-")] = method
    return method


def faults_for(subject):
    """The names of the faults that we can inject into a subject."""
    return [name for name in FAULTS if subject.can_be_wiped or not name.startswith("wipe-")]


class Nemesis:
    def __init__(self, cluster, workload, seed):
        self.cluster = cluster
        self.subject = cluster.subject
        self.workload = workload
        # The deck has a generator of its own, so that its order only depends on the seed.
        self.shuffler = random.Random(seed)
        self.random = random.Random(seed)
        self.injected = collections.Counter()
        self.packets_hit = collections.Counter()
        # The machines whose firewall has rules.
        self.filtered = set()
        # The current fault, and the nodes that it is aimed at.
        self.name = None
        self.leader = None
        self.follower = None

    def run(self, names, seconds):
        deadline = time.monotonic() + seconds
        deck = []
        while time.monotonic() < deadline or set(self.injected) != set(names):
            deck = deck or self.shuffler.sample(names, len(names))
            self.inject(deck.pop())

    def inject(self, name):
        members = self.cluster.members
        leader = self.subject.leader(members, self.random)
        self.name = name
        self.leader = leader if leader in members else self.random.choice(members)
        self.follower = self.random.choice(self.others(self.leader))
        self.log(f"{name}: the leader is {self.leader}, and the follower is {self.follower}")
        self.injected[name] += 1
        FAULTS[name](self)
        self.repair()
        self.log("repaired")
        self.workload.wait_for_progress()

    def log(self, text):
        # The histories count from the start of the run, and the nodes log the time of day.
        clock = time.strftime("%H:%M:%S", time.gmtime())
        with open(self.subject.output / "faults.log", "a") as log:
            print(f"{self.workload.now() / 1e9:8.3f} s  {clock}  {text}", file=log)

    def others(self, node):
        return [other for other in self.cluster.machines if other != node]

    def hold(self):
        time.sleep(self.random.uniform(*DURATION))

    def wait_for_hits(self, packets):
        self.cluster.wait_until(f"{packets} packets are hit", lambda: self.hits() >= packets)

    def hits(self):
        return sum(self.cluster.machines[node].hits() for node in self.filtered)

    def filter(self, node, rules):
        self.cluster.machines[node].set_firewall(rules)
        self.filtered.add(node)

    def isolate(self, node):
        self.filter(node, network.drop_from(self.others(node)))
        self.mute(node)

    def mute(self, node):
        for other in self.others(node):
            self.filter(other, network.drop_from([node]))

    def repair_network(self):
        if self.filtered:
            self.packets_hit[self.name] += self.hits()
        while self.filtered:
            self.cluster.machines[self.filtered.pop()].set_firewall([])

    def repair(self):
        self.repair_network()
        for node in self.cluster.members:
            if node not in self.cluster.processes:
                self.cluster.start(node)

    @fault
    def isolate_leader(self):
        self.isolate(self.leader)
        self.hold()

    @fault
    def isolate_follower(self):
        self.isolate(self.follower)
        self.hold()

    @fault
    def cut_link(self):
        """The third node still reaches both of the others."""
        self.filter(self.leader, network.drop_from([self.follower]))
        self.filter(self.follower, network.drop_from([self.leader]))
        self.hold()

    @fault
    def deafen_leader(self):
        self.filter(self.leader, network.drop_from(self.others(self.leader)))
        self.hold()

    @fault
    def mute_leader(self):
        self.mute(self.leader)
        self.hold()

    @fault
    def lose_packets(self):
        for node in self.cluster.members:
            self.filter(node, network.drop_randomly(self.random.randint(5, 30)))
        self.wait_for_hits(1)
        self.hold()

    @fault
    def drop_large_packets(self):
        for node in self.random.choice([[self.follower], self.cluster.members]):
            self.filter(node, network.drop_large())
        self.wait_for_hits(1)
        self.hold()

    @fault
    def corrupt_packets(self):
        for node in self.cluster.members:
            self.filter(node, network.flip_bits(self.random))
        # Most flips hit a byte that a parser checks anyway, so we need a good number of them.
        self.wait_for_hits(30)
        self.hold()

    @fault
    def kill_leader(self):
        """The follower has missed some writes by then, so it must not win the election."""
        self.isolate(self.follower)
        self.hold()
        self.cluster.kill(self.leader)
        self.repair_network()
        self.hold()

    @fault
    def kill_all(self):
        self.cluster.kill(*self.cluster.members)

    @fault
    def stop_leader(self):
        """As a service manager would. The node and kv hand over the leadership first."""
        process = self.cluster.processes.pop(self.leader)
        process.terminate()
        self.cluster.wait_until("the leader stops", lambda: process.poll() is not None)

    @fault
    def pause_node(self):
        node = self.random.choice([self.leader, self.follower])
        self.cluster.signal(node, signal.SIGSTOP)
        self.hold()
        self.cluster.signal(node, signal.SIGCONT)

    @fault
    def wake_deposed_leader(self):
        """It wakes up to a queue of calls, and nobody can tell it that it has a successor."""
        self.cluster.signal(self.leader, signal.SIGSTOP)
        self.isolate(self.leader)
        self.hold()
        self.cluster.signal(self.leader, signal.SIGCONT)
        self.hold()

    @fault
    def force_snapshot(self):
        """The follower is down until the leader has dropped the entries that it needs."""
        before = self.subject.snapshots_installed()
        # A leader may keep its log for longer than usual, for example while a snapshot is slow.
        for attempt in range(1, 5):
            self.cluster.kill(self.follower)
            connection = Connection(self.leader, OPERATOR_TIMEOUT)
            for number in range(attempt * self.subject.ballast_writes):
                self.cluster.wait_until("the log grows", lambda: self.grow_log(connection, number))
                # A burst would go into a single snapshot, and it takes two to drop entries.
                time.sleep(max(DURATION) / self.subject.ballast_writes)
            self.cluster.start(self.follower)
            self.workload.wait_for_progress()
            if self.subject.snapshots_installed() > before:
                return
        raise Stuck(f"node {self.follower} always caught up without a snapshot")

    def grow_log(self, connection, number):
        try:
            self.subject.write_ballast(connection, number)
        except Unanswered:
            return False
        return True

    @fault
    def replace_member(self):
        """Adds a node and removes another, while the leader is cut off at some point."""
        old = self.random.choice([self.leader, self.follower])
        self.replace(old)
        is_done = self.subject.may_be_switched_off
        self.cluster.wait_until(f"node {old} knows that it was removed", lambda: is_done(old))
        self.retire(old)

    @fault
    def wipe_member(self):
        """A node loses its disk, and the operator adds it again at the same address."""
        node = self.wipe()
        self.disturb(self.add_again, node)

    @fault
    def wipe_and_replace_member(self):
        """A node loses its disk, and keeps running while one at a new address takes its place."""
        old = self.wipe()
        self.replace(old)
        self.retire(old)

    def wipe(self):
        """Restarts a node without its data, at the worst moment, and returns it.

        The follower has missed some writes, and the only other node that has them is cut off. If
        the wiped node voted, the follower would be elected, and those writes would be lost.
        """
        node, up_to_date = self.random.sample(self.others(self.follower), 2)
        self.log(f"node {node} is wiped")
        self.isolate(self.follower)
        self.hold()
        self.cluster.kill(node)
        self.subject.wipe(node)
        # These rules replace the earlier ones, so the follower is back, but cannot catch up.
        self.isolate(up_to_date)
        self.cluster.start(node)
        self.hold()
        self.repair_network()
        return node

    def replace(self, old):
        new = self.cluster.add_machine()
        self.log(f"node {new} replaces node {old}")
        self.cluster.start(new)
        self.disturb(self.change_members, old, new)

    def retire(self, node):
        self.cluster.kill(node)
        self.cluster.machines.pop(node).remove()

    def disturb(self, operation, *arguments):
        """Runs one of the operator's tasks, and cuts the leader off at some point."""
        with ThreadPoolExecutor() as executor:
            change = executor.submit(operation, *arguments)
            time.sleep(self.random.uniform(0, 0.2))
            self.isolate(self.leader)
            time.sleep(self.random.uniform(*DURATION))
            self.repair_network()
            change.result()

    def add_again(self, node):
        others = self.others(node)
        add = self.subject.add
        self.cluster.wait_until(f"node {node} is added", lambda: add(node, random.choice(others)))

    def change_members(self, old, new):
        cluster = self.cluster
        staying = [node for node in cluster.members if node != old]
        add = self.subject.add
        cluster.wait_until(f"node {new} is added", lambda: add(new, random.choice(staying)))
        cluster.removed.add(old)
        remove = self.subject.remove
        cluster.wait_until(f"node {old} is removed", lambda: remove(old, random.choice(staying)))
        cluster.members = [new if node == old else node for node in cluster.members]
