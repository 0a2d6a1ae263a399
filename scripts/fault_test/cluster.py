"""The processes of a cluster, and the machines that they run on."""

import os
import subprocess
import time

from .network import Machine
from .subjects import INITIAL_MEMBERS, Violation

# How many seconds we wait for anything that should happen soon. It takes a few at most, unless the
# machine is very busy.
PATIENCE = 90

SECRET = os.urandom(32).hex()


class Stuck(Exception):
    """Something did not happen in time. We cannot tell a bug from a slow machine here."""


class Cluster:
    def __init__(self, subject):
        self.subject = subject
        # The nodes that clients call. Their threads read this list, so we only ever replace it.
        self.members = list(INITIAL_MEMBERS)
        self.machines = {node: Machine(node) for node in INITIAL_MEMBERS}
        # The nodes that should be running.
        self.processes = {}
        # The nodes whose removal we have asked for.
        self.removed = set()
        self.latest_node = max(INITIAL_MEMBERS)

    def add_machine(self):
        """Returns the ID for a new node."""
        self.latest_node += 1
        self.machines[self.latest_node] = Machine(self.latest_node)
        return self.latest_node

    def start(self, node):
        arguments, variables = self.subject.command(node, self.members)
        command = self.machines[node].command(self.subject.program, *arguments)
        environment = {**os.environ, "RUST_LOG": "info", "RAFT_SECRET": SECRET, **variables}
        with open(self.subject.output / f"node-{node}.log", "a") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        self.processes[node] = process

    def signal(self, node, signal):
        self.processes[node].send_signal(signal)

    def kill(self, *nodes):
        self.check_processes()
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes.pop(node).wait()

    def check_processes(self):
        for node, process in self.processes.items():
            if process.poll() is not None and not self.has_left(node):
                raise Violation(f"node {node} stopped by itself, with code {process.returncode}")

    def has_left(self, node):
        """A program may exit once it learns that we have removed it."""
        log = self.subject.output / f"node-{node}.log"
        return node in self.removed and "this replica was removed" in log.read_text()

    def wait_until(self, what, condition):
        deadline = time.monotonic() + PATIENCE
        while not condition():
            self.check_processes()
            if time.monotonic() > deadline:
                raise Stuck(f"waited {PATIENCE} s until {what}")
            time.sleep(0.1)
