"""The clients, and the histories of their calls.

No value is written twice, so each value that a client sees names the write that it came from. The
keys change every few seconds, because the cost of checking a key grows quickly with its history.
"""

import collections
import itertools
import json
import random
import re
import threading
import time
import traceback

from .subjects import Connection, Outcome, Reply, Unanswered, Violation

KEYS_AT_ONCE = 4
SECONDS_PER_KEY = 2
# A client waits up to this many seconds between calls, which leaves a small machine enough time to
# run debug builds of the nodes.
MAX_PAUSE = 0.08
# Impatient clients keep calling a node that hangs. Patient ones outlast the node's own timeout, so
# they hear what it claims about a call that has failed.
IMPATIENT = 1
PATIENT = 10


def new_value(number):
    """Every fourth value needs several packets, and gives a flipped bit a place to hide."""
    return f"{number}-" + "x" * (2000 if number % 4 == 0 else 0)


def abbreviate(value):
    """Shortens the padding for the history, in such a way that different values stay different."""
    return value and re.sub("x{10,}", lambda padding: f"<{len(padding[0])} x>", value)


class Workload:
    def __init__(self, cluster, has_stale_reads):
        self.cluster = cluster
        self.subject = cluster.subject
        self.has_stale_reads = has_stale_reads
        self.started = time.monotonic_ns()
        self.numbers = itertools.count(1)
        self.is_over = threading.Event()
        self.threads = []
        self.violations = []
        self.doubts = []
        # The lock guards the rest.
        self.lock = threading.Lock()
        self.calls = []
        self.transactions = []
        self.writes_by_node = collections.Counter()

    def now(self):
        return time.monotonic_ns() - self.started

    def current_keys(self):
        first = self.now() // (SECONDS_PER_KEY * 10**9)
        return range(first, first + KEYS_AT_ONCE)

    def start(self):
        # Each node has clients that only read. Otherwise, all its clients would be stuck in writes
        # whenever it is cut off, and nobody would be there to get a stale read.
        roles = [(Client.read, IMPATIENT), (Client.update, IMPATIENT), (Client.update, PATIENT)]
        if self.subject.has_transactions:
            roles += [(Client.read_list, IMPATIENT), (Client.update_lists, PATIENT)]
        seats = range(len(self.cluster.members))
        for number, (seat, (action, timeout)) in enumerate(itertools.product(seats, roles)):
            client = Client(self, number, timeout)
            thread = threading.Thread(target=self.run_client, args=(client, seat, action))
            thread.start()
            self.threads.append(thread)

    def run_client(self, client, seat, action):
        try:
            while not self.is_over.wait(random.uniform(0, MAX_PAUSE)):
                client.connect(self.cluster.members[seat])
                action(client)
        except Violation as violation:
            self.violations.append(str(violation))
        except Exception:
            self.doubts.append(f"a client crashed: {traceback.format_exc()}")

    def stop(self):
        self.is_over.set()
        for thread in self.threads:
            thread.join()

    def wait_for_progress(self):
        """Waits until each member has acknowledged a few more writes."""
        goals = {node: self.writes_by_node[node] + 5 for node in self.cluster.members}
        for node, goal in goals.items():
            self.cluster.wait_until(
                f"node {node} accepts writes", lambda: self.writes_by_node[node] >= goal
            )

    def read_everything(self):
        """Reads each key at each member, to find writes that were lost after their key's time."""
        client = Client(self, len(self.threads), PATIENT)
        keys = self.current_keys().stop
        wait_until = self.cluster.wait_until
        for node, key in itertools.product(self.cluster.members, range(keys)):
            client.connect(node)
            wait_until(f"node {node} reads key {key}", lambda: client.read(key))
            if self.subject.has_transactions:
                wait_until(f"node {node} reads list {key}", lambda: client.read_list(key))

    def save(self, output):
        histories = {"registers.jsonl": self.calls}
        if self.subject.has_transactions:
            histories["lists.jsonl"] = self.transactions
        for name, history in histories.items():
            (output / name).write_text("".join(json.dumps(line) + "\n" for line in history))

    def counts(self):
        successes = dict.fromkeys(["read", "write", "cas"], 0)
        for call in self.calls:
            successes[call["op"]] += call["outcome"] == Outcome.OK
        counts = {
            "successful calls": successes,
            "outcomes on registers": collections.Counter(call["outcome"] for call in self.calls),
        }
        if self.subject.has_transactions:
            events = collections.Counter(event["type"] for event in self.transactions)
            successes["transaction"] = events["ok"]
            counts["events on lists"] = events
        return counts


class Client:
    """Makes one call at a time. `read` and `read_list` return whether they succeeded."""

    def __init__(self, workload, number, timeout):
        self.workload = workload
        self.subject = workload.subject
        self.number = number
        self.timeout = timeout
        self.connection = None
        # Our identity for Elle, whose processes end with a call whose outcome is unknown.
        self.process = next(workload.numbers)

    def connect(self, node):
        if self.connection is None or self.connection.node != node:
            self.connection = Connection(node, self.timeout)

    def call(self, key, request, send):
        """Calls `send` with the connection and the key, and records the call."""
        workload = self.workload
        key = f"key-{key}"
        start = workload.now()
        # If `send` raises a violation, the call may still have taken effect.
        reply = Reply(Outcome.UNKNOWN)
        try:
            reply = send(self.connection, key)
        except Unanswered as error:
            reply = Reply(error.outcome)
        finally:
            call = {"client": self.number, "node": self.connection.node, "key": key, **request}
            call.update(start=start, end=workload.now())
            call.update(outcome=reply.outcome, found=abbreviate(reply.found))
            with workload.lock:
                workload.calls.append(call)
                if reply.outcome == Outcome.OK and request["op"] != "read":
                    workload.writes_by_node[self.connection.node] += 1
        return reply

    def fetch(self, key):
        is_stale = self.workload.has_stale_reads
        return self.call(key, {"op": "read"}, lambda *to: self.subject.read(*to, is_stale))

    def read(self, key=None):
        if key is None:
            key = random.choice(self.workload.current_keys())
        return self.fetch(key).outcome == Outcome.OK

    def update(self):
        key = random.choice(self.workload.current_keys())
        value = new_value(next(self.workload.numbers))
        if random.random() < 0.5:
            self.read_and_swap(key, value)
        else:
            request = {"op": "write", "value": abbreviate(value)}
            self.call(key, request, lambda *to: self.subject.write(*to, value))

    def read_and_swap(self, key, value):
        reply = self.fetch(key)
        expected = reply.found
        if reply.outcome != Outcome.OK:
            return
        if not self.subject.swaps_missing_keys:
            if expected is None:
                return
        elif expected is not None and random.random() < 0.2:
            value = None
        request = {"op": "cas", "expected": abbreviate(expected), "value": abbreviate(value)}
        self.call(key, request, lambda *to: self.subject.swap(*to, expected, value))

    def read_list(self, key=None):
        if key is None:
            key = random.choice(self.workload.current_keys())
        return self.transact([["r", key, None]])

    def update_lists(self):
        steps = []
        for key in random.sample(self.workload.current_keys(), random.randint(1, 3)):
            if random.random() < 0.5:
                steps.append(["r", key, None])
            else:
                steps.append(["append", key, next(self.workload.numbers)])
        self.transact(steps)

    def transact(self, steps):
        self.record_event("invoke", steps)
        kind = "info"
        try:
            steps = self.subject.transact(self.connection, steps, self.workload.has_stale_reads)
            kind = "ok"
        except Unanswered as error:
            if error.outcome == Outcome.REFUSED:
                kind = "fail"
        finally:
            self.record_event(kind, steps)
        if kind == "info":
            self.process = next(self.workload.numbers)
        return kind == "ok"

    def record_event(self, kind, steps):
        workload = self.workload
        with workload.lock:
            workload.transactions.append({
                "index": len(workload.transactions),
                "time": workload.now(),
                "type": kind,
                "process": self.process,
                "node": self.connection.node,
                "f": "txn",
                "value": steps,
            })
