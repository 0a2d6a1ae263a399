"""The programs that have the operator's commands of `little_raft_admin`."""

import json
import shutil
from uuid import UUID

from cluster import BACKUP, NODES, Build, Cluster, expect


class Service(Cluster):
    def admin(self, node: int, *arguments: str) -> str:
        return self.command(node, *arguments, "--data", f"data/{node}")

    def compare(self) -> None:
        self.eventually("the comparison", lambda: self.admin(1, "check"))

    def make_leader(self, node: int) -> None:
        address = self.raft_address(node)
        self.eventually("the transfer", lambda: self.admin(node, "make-leader", address))

    def replace_disk(self, node: int, build: Build) -> None:
        self.stop(node)
        shutil.rmtree(self.directory / f"data/{node}")
        self.start(node, build)
        address = self.raft_address(node)
        self.eventually("the replacement", lambda: self.admin(1, "add-voter", address))

    def back_up(self) -> None:
        self.eventually("the backup", lambda: self.admin(1, "backup", BACKUP))


class BoxOffice(Service):
    """The guide's `State`. It has three seats, so the later writes repeat the third order."""

    program = "box_office"
    first_port = 21100
    SEATS = 3
    # The program of 0.3 creates a group unless this variable is set. Later ones wait for the
    # command `bootstrap`.
    NO_BOOTSTRAP = "GROUP_EXISTS"

    def spawn_node(self, node: int, is_founder: bool) -> None:
        seeds = [self.raft_address(seed) for seed in NODES]
        addresses = [self.client_address(node), self.raft_address(node), *seeds]
        self.spawn(node, ["run", f"data/{node}", *addresses], {self.NO_BOOTSTRAP: "yes"})

    def start_all(self, build: Build, *, is_founder: bool = False) -> None:
        super().start_all(build, is_founder=is_founder)
        if is_founder:
            self.eventually("the bootstrap", lambda: self.admin(1, "bootstrap"))

    def try_write(self, node: int, number: int) -> None:
        seat = min(number, self.SEATS)
        expect(node, self.request(node, "PUT", f"/orders/order-{seat}"), f"seat {seat}")

    def try_verify(self, node: int) -> None:
        free = max(self.SEATS - self.written, 0)
        expect(node, self.request(node, "GET", "/free"), f"{free} free")
        # Repeating an order is the only way to ask for its seat.
        for seat in range(1, self.SEATS - free + 1):
            self.try_write(node, seat)

    def restore(self, build: Build) -> None:
        for node in NODES:
            self.builds[node] = build
            self.admin(node, "restore", BACKUP, "--group", "show")
            self.start(node, build)


class Methods(Service):
    """A program with the command line of `little_raft_methods`."""

    def spawn_node(self, node: int, is_founder: bool) -> None:
        arguments = ["run", "--data", f"data/{node}", "--address", self.raft_address(node)]
        if is_founder:
            arguments.append("--bootstrap")
        seeds = ",".join(self.raft_address(seed) for seed in NODES)
        self.spawn(node, arguments, {"HTTP": self.client_address(node), "RAFT_SEEDS": seeds})

    def restore(self, build: Build) -> None:
        self.start_all(build)
        self.eventually("the restore", lambda: self.admin(1, "bootstrap", "--from", BACKUP))


class Bookings(Methods):
    """Methods on a plain struct. Each write pays for its seat, because a hold would expire."""

    program = "bookings"
    first_port = 21200
    EVENT = "/events/00000000-0000-0000-0000-000000000001"
    PRICE = "12.50"
    # Each length of the fraction, a leap second, and years that not every library for dates has.
    TIMES = (
        "2999-06-01T20:00:00.500Z",
        "2999-06-01T20:00:00.000120Z",
        "2999-06-01T20:00:00.000000100Z",
        "2999-06-30T23:59:60Z",
        "9999-12-31T23:59:59Z",
        "+12345-01-01T00:00:00Z",
        "-12345-01-01T00:00:00Z",
    )

    def try_write(self, node: int, number: int) -> None:
        if number == 1:
            event = {"name": "Concert", "begins": "2999-06-01T20:00:00Z", "price": self.PRICE}
            self.request(node, "PUT", self.EVENT, json.dumps(event | {"rows": 1, "seats": 1000}))
        order = json.dumps({"customer": f"customer {number}", "amount": self.PRICE})
        for step in ("hold", "pay"):
            self.request(node, "POST", f"{self.EVENT}/1/{number}/{step}", order, f"{step} {number}")

    def add_times(self) -> None:
        """Adds an event for each of `TIMES`, and a hold, whose end the program computes."""
        for number, begins in enumerate(self.TIMES):
            event = {"name": "Concert", "begins": begins, "price": "1", "rows": 1, "seats": 1}
            self.request(1, "PUT", f"/events/{UUID(int=100 + number)}", json.dumps(event))
        self.request(1, "POST", f"/events/{UUID(int=100)}/1/1/hold", '{"customer": "Ann"}', "Ann")

    def verify_times(self) -> None:
        events = json.loads(self.eventually("a read", lambda: self.request(1, "GET", "/events")))
        found = [event["begins"] for _, event in sorted(events.items())]
        expect(1, found[1:], list(self.TIMES))

    def try_verify(self, node: int) -> None:
        expected = [
            [1, number, {"state": "paid", "customer": f"customer {number}", "price": self.PRICE}]
            for number in range(1, self.written + 1)
        ]
        expect(node, json.loads(self.request(node, "GET", f"{self.EVENT}/bookings")), expected)


class Reminders(Methods):
    """The tutorial of SQLite."""

    program = "reminders"
    first_port = 21300
    # More than a century, so that no reminder in a fixture ever rings.
    SECONDS = 4_000_000_000
    # A value of each of SQLite's types, so that the digests depend on how all of them are hashed.
    # They go into `sqlite_sequence`, because the program's own tables only take integers and text.
    VALUES = ("NULL", "-7", "1.5", "'tea'", "X'00FF'")

    def try_write(self, node: int, number: int) -> None:
        if number == 1:
            rows = ", ".join(f"({10 + n}, 'type', {value})" for n, value in enumerate(self.VALUES))
            insert = f"INSERT OR IGNORE INTO sqlite_sequence (rowid, name, seq) VALUES {rows}"
            self.admin(node, "sql", "--write", insert)
        found = self.request(node, "PUT", f"/key-{number}/{self.SECONDS}", f"tea-{number}")
        expect(node, found, str(number))

    def try_verify(self, node: int) -> None:
        types = "SELECT quote(seq) FROM sqlite_sequence WHERE name = 'type' ORDER BY rowid"
        expect(node, self._column(node, types), list(self.VALUES))
        rows = self._column(node, "SELECT id || ':' || text FROM reminders ORDER BY id")
        expect(node, rows, [f"{number}:tea-{number}" for number in range(1, self.written + 1)])

    def _column(self, node: int, query: str) -> list[str]:
        _heading, *rows = self.admin(node, "sql", query).splitlines()
        return rows
