"""The tutorial of the two traits."""

import json
import socket
from functools import partial
from typing import Any

from cluster import NODES, REQUEST_TIMEOUT, Build, Cluster, expect
from failure import Failure, NotYet
from stories import found, restart, still_works


class Tally(Cluster):
    """All writes use the first session, so a repeated one only counts if that session is lost."""

    program = "tally"
    first_port = 21000
    has_admin = False

    def spawn_node(self, node: int, is_founder: bool) -> None:
        replicas = {peer: [self.raft_address(peer), self.client_address(peer)] for peer in NODES}
        # The running nodes read this file at their start, so we must not rewrite it under them.
        config = self.directory / "tally.json"
        if not config.exists():
            config.write_text(json.dumps({"cluster": "5f3a9c0e71b2d846", "replicas": replicas}))
        if is_founder:
            self.command(node, "init", str(node))
        self.spawn(node, ["run", str(node)], {})

    def try_write(self, node: int, number: int) -> None:
        if number == 1:
            self._call_leader({"Write": "OpenSession"})
        expect(node, self._call_leader(_add(number)), _sum_up_to(number))

    def try_verify(self, node: int) -> None:
        # In 0.3, only the leader answers reads.
        self.make_leader(node)
        expect(node, self._call(node, "Read"), _sum_up_to(self.written))

    def compare(self) -> None:
        """The two traits have no digests."""

    def make_leader(self, node: int) -> None:
        """tally has no command for that, but a node that is the only voter has to lead."""
        self.eventually("the transfer", lambda: self._call_leader({"SetVoters": [node]}))
        self.eventually("the other voters", lambda: self._call(node, {"SetVoters": NODES}))

    def require_refusal(self, node: int, leader: int) -> None:
        """Fails unless the node refuses the next write and a read, and names the leader."""

        def attempt(call: object) -> None:
            try:
                answer = self._call(node, call)
            except NotYet as refusal:
                if f"ask replica {leader}" in str(refusal):
                    return
                raise
            raise Failure(f"node {node} answered {answer!r} instead of refusing {call!r}")

        self.eventually("a refused write", lambda: attempt(_add(self.written + 1)))
        self.eventually("a refused read", lambda: attempt("Read"))

    def write_and_read(self, node: int) -> None:
        """Makes the next write and a read at this very node, and leaves the leader as it is."""
        number = self.written + 1
        for call in (_add(number), "Read"):
            answer = self.eventually(f"{call} at node {node}", partial(self._call, node, call))
            expect(node, answer, _sum_up_to(number))
        self.written = number

    def _call_leader(self, call: object) -> Any:
        """In 0.3, only the leader takes writes, so we try each node, as tally's own client does."""
        errors = {}
        for node in NODES:
            try:
                return self._call(node, call)
            except (NotYet, OSError) as error:
                errors[node] = str(error)
        raise NotYet(str(errors))

    def _call(self, node: int, call: object) -> Any:
        address = ("127.0.0.1", self.client_port(node))
        with socket.create_connection(address, REQUEST_TIMEOUT) as connection:
            connection.sendall(json.dumps(call).encode() + b"\n")
            with connection.makefile() as replies:
                reply = json.loads(replies.readline() or "{}")
        if "Ok" not in reply:
            raise NotYet(f"node {node} answered {reply}")
        return reply["Ok"]


def followers(cluster: Cluster, old: Build, new: Build) -> None:
    """A follower with `Callers` passes calls on to a new leader, but not to one of 0.3."""
    assert isinstance(cluster, Tally)
    found(cluster, old)
    restart(cluster, 2, new)
    cluster.make_leader(1)
    cluster.require_refusal(2, leader=1)
    cluster.verify_all()

    restart(cluster, 3, new)
    cluster.make_leader(3)
    cluster.write_and_read(2)
    cluster.make_leader(1)
    cluster.require_refusal(2, leader=1)

    # The old build has to read the write that node 2 passed on, from its own disk too.
    cluster.kill_all()
    cluster.start_all(old)
    still_works(cluster)


def _add(number: int) -> object:
    return {"Write": {"Add": {"session": 1, "sequence": number, "amount": number}}}


def _sum_up_to(number: int) -> dict[str, int]:
    return {"Sum": sum(range(number + 1))}
