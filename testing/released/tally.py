"""The tutorial of the two traits."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from cluster import NODES, REQUEST_TIMEOUT, Cluster, expect
from failure import NotYet

# As many as tally serves at a time.
CLIENTS = 64
SNAPSHOTS = "data/*/*.snapshot"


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
        # In the program of 0.3, only the leader answers reads.
        self.make_leader(node)
        expect(node, self._call(node, "Read"), _sum_up_to(self.written))

    def compare(self) -> None:
        """The two traits have no digests."""

    def make_leader(self, node: int) -> None:
        """tally has no command for that, but a node that is the only voter has to lead."""
        self.eventually("the transfer", lambda: self._call_leader({"SetVoters": [node]}))
        self.eventually("the other voters", lambda: self._call(node, {"SetVoters": NODES}))

    def fill_log(self) -> None:
        """Repeats the latest write, which changes nothing, until every node has a snapshot."""
        with ThreadPoolExecutor(CLIENTS) as pool:
            while len({path.parent for path in self.directory.glob(SNAPSHOTS)}) < len(NODES):
                list(pool.map(self._call_leader, [_add(self.written)] * CLIENTS))

    def _call_leader(self, call: object) -> Any:
        """Tries each node, as tally's client does. In that of 0.3, only the leader takes writes."""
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


def _add(number: int) -> object:
    return {"Write": {"Add": {"session": 1, "sequence": number, "amount": number}}}


def _sum_up_to(number: int) -> dict[str, int]:
    return {"Sum": sum(range(number + 1))}
