"""The key-value database."""

import base64
import json
import shutil
import time
from typing import Any

from cluster import BACKUP, NODES, Build, Cluster, expect
from failure import NotYet


class Kv(Cluster):
    program = "kv"
    first_port = 21400
    # All keys are attached to this lease. It lasts more than a century, so fixtures keep it.
    LEASE = "7"
    SECONDS = 4_000_000_000

    def spawn_node(self, node: int, is_founder: bool) -> None:
        # The running nodes read this file at their start, so we must not rewrite it under them.
        config = self.directory / "cluster.yaml"
        if not config.exists():
            nodes = [self._describe(peer) for peer in NODES]
            config.write_text(
                json.dumps({"cluster": "kv", "data_directory": "data", "nodes": nodes})
            )
        (self.directory / "data").mkdir(exist_ok=True)
        arguments = ["serve", "--config", config.name, "--name", f"node{node}"]
        if is_founder:
            arguments.append("--bootstrap")
        self.spawn(node, arguments, {})

    def try_write(self, node: int, number: int) -> None:
        if number == 1:
            if not self._etcd(node, "lease/leases", {}).get("leases"):
                self._etcd(node, "lease/grant", {"ID": self.LEASE, "TTL": self.SECONDS})
            self.request(node, "PUT", "/kv/key-deleted", "value")
            self._etcd(node, "kv/deleterange", {"key": _encode("key-deleted")})
        pair = {"key": _encode(f"key-{number}"), "value": _encode(f"value-{number}")}
        self._etcd(node, "kv/put", {**pair, "lease": self.LEASE})

    def try_verify(self, node: int) -> None:
        keys = {"key": _encode("key-"), "range_end": _encode("key.")}
        pairs = self._etcd(node, "kv/range", keys).get("kvs", [])
        found = {_decode(pair["key"]): _decode(pair["value"]) for pair in pairs}
        numbers = range(1, self.written + 1)
        expect(node, found, {f"key-{number}": f"value-{number}" for number in numbers})
        expect(node, {pair.get("lease") for pair in pairs}, {self.LEASE})

    def compare(self) -> None:
        """kv has no command for this, but compares its nodes by itself after every write.

        A comparison adds two entries to the log. One may be under way when we come here, so we
        cause two, of which the second begins after the data has reached the state that we mean.
        """
        for _ in range(2):
            self.eventually("the comparison", self._cause_comparison)
        # A node that has diverged refuses reads.
        for node in NODES:
            self.verify(node)

    def make_leader(self, node: int) -> None:
        self.eventually("the transfer", lambda: self._client(node, "transfer", f"node{node}"))

    def replace_disk(self, node: int, build: Build) -> None:
        self.stop(node)
        shutil.rmtree(self.directory / f"data/node{node}")
        self.start(node, build)
        self.eventually("the replacement", lambda: self._client(1, "members", "add", f"node{node}"))

    def back_up(self) -> None:
        self.eventually("the backup", lambda: self._client(1, "backup", BACKUP))

    def restore(self, build: Build) -> None:
        self.start_all(build)
        self.eventually("the restore", lambda: self._client(1, "bootstrap", "--from", BACKUP))

    def _describe(self, node: int) -> dict[str, object]:
        addresses = {"raft": self.raft_address(node), "http": self.client_address(node)}
        return {"name": f"node{node}", "id": node, **addresses}

    def _client(self, node: int, *arguments: str) -> str:
        addresses = ",".join(self.client_address(peer) for peer in NODES)
        return self.command(node, *arguments, "--nodes", addresses)

    def _etcd(self, node: int, method: str, arguments: object) -> Any:
        return json.loads(self.request(node, "POST", f"/v3/{method}", json.dumps(arguments)))

    def _applied_index(self, node: int) -> int:
        for line in self.request(node, "GET", "/metrics").splitlines():
            if line.startswith("little_raft_applied_index"):
                return int(line.split()[-1])
        raise NotYet(f"node {node} reports no applied index")

    def _cause_comparison(self) -> None:
        """On a busy machine, kv does not always compare after a write, so repeat this."""
        index = self._applied_index(1) + 3
        self.request(1, "PUT", "/kv/marker", "compare")
        deadline = time.monotonic() + 15
        while any(self._applied_index(node) < index for node in NODES):
            if time.monotonic() > deadline:
                raise NotYet(f"not all nodes have applied entry {index}")
            time.sleep(0.1)


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _decode(text: str) -> str:
    return base64.b64decode(text).decode()
