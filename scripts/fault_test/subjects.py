"""What we test: how to run each program, call it, and change its members."""

import base64
import enum
import http.client
import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from urllib.parse import quote

from .network import address

INITIAL_MEMBERS = (1, 2, 3)
RAFT_PORT = 7000
HTTP_PORT = 8000
# Seconds for a request or a command of the operator, who repeats it if it fails.
OPERATOR_TIMEOUT = 15


class Outcome(str, enum.Enum):
    OK = "ok"
    # A compare-and-swap found another value.
    MISMATCH = "mismatch"
    # The call had no effect, and never will.
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass
class Reply:
    outcome: Outcome
    # The value that a read or a mismatch found, or None if the key is missing.
    found: str = None


class Unanswered(Exception):
    """A call returned no result."""

    def __init__(self, outcome):
        self.outcome = outcome


class Violation(Exception):
    """The subject did something that no fault excuses, and that no history would show."""


class Connection:
    """An HTTP connection to one node, which reconnects when it has to."""

    def __init__(self, node, timeout):
        self.node = node
        self.http = http.client.HTTPConnection(address(node), HTTP_PORT, timeout=timeout)

    def request(self, method, path, body=None, headers=None, expect=(200,)):
        """Returns the status and the body. All subjects agree on what 503 and 504 mean."""
        outcome = Outcome.REFUSED
        try:
            if self.http.sock is None:
                self.http.connect()
            outcome = Outcome.UNKNOWN
            self.http.request(method, path, body, headers or {})
            response = self.http.getresponse()
            text = response.read().decode("latin-1")
        except (OSError, http.client.HTTPException):
            self.http.close()
            raise Unanswered(outcome) from None
        if response.status in expect:
            return response.status, text
        if response.status in (429, 503):
            raise Unanswered(Outcome.REFUSED)
        if response.status == 504:
            raise Unanswered(Outcome.UNKNOWN)
        raise Violation(
            f"node {self.node} answered {method} {path[:80]} with {response.status}: {text[:300]}"
        )


def raft_address(node):
    return f"{address(node)}:{RAFT_PORT}"


def http_address(node):
    return f"{address(node)}:{HTTP_PORT}"


class Subject:
    """What the subjects have in common.

    Each one adds `command(node, members)`, which returns the arguments and the environment of a
    node, and `add(node, via)` and `remove(node, via)`. Like `bootstrap`, those two return whether
    they succeeded, and are safe to repeat.
    """

    # The package, and the program in it.
    package = None
    program = None
    # The path under which the registers are, and the query that makes a read stale.
    path = None
    stale_query = "stale=true"
    # Whether a compare-and-swap can also create and delete a key.
    swaps_missing_keys = False
    has_transactions = False
    # Whether we may `wipe` a node. A wiped node starts as usual, and `add` makes it a member again.
    can_be_wiped = False
    # What a node logs when it has caught up from the leader's snapshot.
    snapshot_message = "installed a snapshot"
    # This many writes of this size make the leader drop the entries that came before them.
    ballast_writes = None
    ballast_bytes = None

    def __init__(self, program, data, output):
        self.program = program
        self.data = data
        self.output = output

    def logs(self):
        paths = self.output.glob("node-*.log")
        return "".join(path.read_text(errors="replace") for path in paths)

    def snapshots_installed(self):
        return self.logs().count(self.snapshot_message)

    def elections(self):
        """The term and the winner of each election."""
        found = re.findall(r"replica [\d.]+\.(\d+):\d+ of \w+ is the leader for term (\d+)", self.logs())
        return {(int(term), int(node)) for node, term in found}

    def leader(self, members, random):
        """Our best guess, which may be out of date or None."""
        _, node = max(self.elections(), default=(0, None))
        return node

    def wipe(self, node):
        shutil.rmtree(self.data / str(node))

    def may_be_switched_off(self, node):
        """Whether a node that we have removed has done all that we expect of it."""
        return True

    def administer(self, *arguments):
        """Runs one of the program's commands, and returns whether it succeeded."""
        with open(self.output / "operator.log", "a") as log:
            print("$", *arguments, file=log, flush=True)
            try:
                command = [self.program, *arguments]
                result = subprocess.run(command, stdout=log, stderr=log, timeout=OPERATOR_TIMEOUT)
            except subprocess.TimeoutExpired:
                return False
        return result.returncode == 0

    def read(self, connection, key, is_stale):
        query = f"?{self.stale_query}" if is_stale else ""
        status, text = connection.request("GET", f"{self.path}/{key}{query}", expect=(200, 404))
        return Reply(Outcome.OK, text if status == 200 else None)

    def write(self, connection, key, value):
        connection.request("PUT", f"{self.path}/{key}", value)
        return Reply(Outcome.OK)

    def swap(self, connection, key, expected, value):
        path = f"{self.path}/{key}?if={quote(expected)}"
        status, text = connection.request("PUT", path, value, expect=(200, 409))
        return Reply(Outcome.OK) if status == 200 else Reply(Outcome.MISMATCH, text or None)

    def write_ballast(self, connection, number):
        """Makes the log grow, but not the state, with a compare-and-swap that fails."""
        value = os.urandom(self.ballast_bytes // 2).hex()
        self.swap(connection, f"ballast-{number}", "never", value)


class Library(Subject):
    """`little_raft_cluster`, with several groups in each process."""

    package = program = "flags"
    path = "/flags"
    can_be_wiped = True
    ballast_writes = 80
    ballast_bytes = 8_000

    def command(self, node, members):
        # The initial members may all be gone, so a process has to find the members by itself.
        seeds = map(raft_address, INITIAL_MEMBERS)
        arguments = [self.data / str(node), http_address(node), raft_address(node), *seeds]
        return ["--bootstrap", *arguments], {"SNAPSHOT_BYTES": "20000", "CATCH_UP_BYTES": "20000"}

    def bootstrap(self):
        return True

    def elections(self):
        # Terms repeat across groups, but here only the winner logs an election.
        return re.findall(r"is the leader for term", self.logs())

    def groups(self, node):
        """The status of each group at a node, or None if the node does not answer."""
        try:
            _, text = Connection(node, OPERATOR_TIMEOUT).request("GET", "/status")
        except Unanswered:
            return None
        return json.loads(text)

    def leader(self, members, random):
        """The leader of one of the groups."""
        groups = self.groups(random.choice(members))
        leader = groups and random.choice(groups).get("leader")
        return next((node for node in members if raft_address(node) == leader), None)

    def may_be_switched_off(self, node):
        """Each of its replicas has to find out that it was removed."""
        groups = self.groups(node)
        return groups is not None and all(group.get("stopped") for group in groups)

    def change_members(self, method, node, via):
        try:
            Connection(via, OPERATOR_TIMEOUT).request(method, f"/members/{raft_address(node)}")
        except Unanswered:
            return False
        return True

    def add(self, node, via):
        return self.change_members("PUT", node, via)

    def remove(self, node, via):
        return self.change_members("DELETE", node, via)


class Sqlite(Subject):
    """`little_raft_sqlite`, with the commands of `little_raft_admin`."""

    package = "suites"
    program = "registers"
    path = "/registers"
    can_be_wiped = True
    ballast_writes = 30
    ballast_bytes = 50_000

    def command(self, node, members):
        seeds = map(raft_address, INITIAL_MEMBERS)
        return ["run", self.data / str(node), http_address(node), raft_address(node), *seeds], {}

    def bootstrap(self):
        return True

    def add(self, node, via):
        return self.administer("--data", self.data / str(via), "add-voter", raft_address(node))

    def remove(self, node, via):
        return self.administer("--data", self.data / str(via), "remove", raft_address(node))


def encode(text):
    return base64.b64encode(text.encode("latin-1")).decode()


def decode(text):
    return base64.b64decode(text).decode("latin-1")


class Kv(Subject):
    """The database, whose state is on disk. We use both its REST API and etcd's."""

    package = program = "kv"
    path = "/kv"
    stale_query = "consistency=stale"
    swaps_missing_keys = True
    has_transactions = True
    # kv keeps 32 MiB of its log for a member that is down, and compacts it every 24 MiB.
    ballast_writes = 90
    ballast_bytes = 1 << 20

    def command(self, node, members):
        nodes = [
            {
                "name": f"node{peer}",
                "id": peer,
                "raft": raft_address(peer),
                "http": http_address(peer),
                "joining": peer not in INITIAL_MEMBERS,
            }
            for peer in sorted({*INITIAL_MEMBERS, *members, node})
        ]
        config = self.data / f"{node}.yaml"
        settings = {"cluster": "faults", "data_directory": str(self.data), "nodes": nodes}
        config.write_text(json.dumps(settings))
        return ["serve", "--config", config, "--name", f"node{node}"], {"KV_ALLOW_ANONYMOUS_CLIENTS": "true"}

    def bootstrap(self):
        return self.administer("--nodes", http_address(INITIAL_MEMBERS[0]), "bootstrap")

    def add(self, node, via):
        arguments = ["add", f"node{node}", "--id", str(node), "--raft", raft_address(node)]
        return self.administer("--nodes", http_address(via), "members", *arguments)

    def remove(self, node, via):
        connection = Connection(via, OPERATOR_TIMEOUT)
        path = "/v3/cluster/member/remove"
        body = json.dumps({"ID": node})
        try:
            status, _ = connection.request("POST", path, body, expect=range(500))
        except Unanswered:
            return False
        # A 404 means that an earlier attempt succeeded, and we missed its response.
        return status in (200, 404)

    def call(self, connection, method, request):
        _, text = connection.request("POST", f"/v3/kv/{method}", json.dumps(request))
        return json.loads(text)

    def swap(self, connection, key, expected, value):
        key = encode(key)
        if expected is None:
            compare = {"key": key, "target": "CREATE", "create_revision": 0}
        else:
            compare = {"key": key, "target": "VALUE", "value": encode(expected)}
        if value is None:
            change = {"request_delete_range": {"key": key}}
        else:
            change = {"request_put": {"key": key, "value": encode(value)}}
        read = {"request_range": {"key": key}}
        request = {"compare": [compare], "success": [change], "failure": [read]}
        response = self.call(connection, "txn", request)
        if response.get("succeeded"):
            return Reply(Outcome.OK)
        rows = response["responses"][0]["response_range"].get("kvs")
        return Reply(Outcome.MISMATCH, decode(rows[0]["value"]) if rows else None)

    def write_ballast(self, connection, number):
        # Parsing this much base64 in JSON would keep a debug build busy for a long time.
        body = os.urandom(self.ballast_bytes)
        connection.request("PUT", "/kv/ballast", body, {"If-Match": '"1"'}, expect=(412,))

    def transact(self, connection, steps, is_stale):
        """Runs Elle's steps, `["append", list, element]` and `["r", list, None]`, and returns them
        with the reads filled in.

        A list is a prefix with one key for each element, in the order of their revisions.
        """
        requests = []
        for action, name, element in steps:
            if action == "append":
                requests.append({"request_put": {"key": encode(f"list/{name}/{element}")}})
            else:
                keys = {"key": encode(f"list/{name}/"), "range_end": encode(f"list/{name}0")}
                requests.append({"request_range": keys})

        if len(requests) == 1 and "request_range" in requests[0]:
            # Only a read outside of a transaction can be stale.
            request = {**requests[0]["request_range"], "serializable": is_stale}
            responses = [{"response_range": self.call(connection, "range", request)}]
        else:
            responses = self.call(connection, "txn", {"success": requests})["responses"]

        results = []
        for (action, name, value), response in zip(steps, responses, strict=True):
            if action == "r":
                rows = response["response_range"].get("kvs", [])
                rows.sort(key=lambda row: int(row["create_revision"]))
                value = [int(decode(row["key"]).rpartition("/")[2]) for row in rows]
            results.append([action, name, value])
        return results


SUBJECTS = {"library": Library, "sqlite": Sqlite, "kv": Kv}
