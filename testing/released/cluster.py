"""Three processes of one program, each of which may run another build."""

import http.client
import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, TypeVar

from failure import Failure, NotYet

NODES = (1, 2, 3)
# Seconds until we give up on anything. It takes a few at most, unless the machine is overloaded.
DEADLINE = 120
# Seconds until we repeat a request. The programs answer sooner, if only with a timeout.
REQUEST_TIMEOUT = 30
BACKUP = "backup"

T = TypeVar("T")


@dataclass(frozen=True)
class Build:
    """The programs in a directory, and the environment variables that we give them."""

    directory: Path
    variables: Mapping[str, str] | None = None


class Cluster(ABC):
    """Runs the nodes in a directory, and counts the writes that they have acknowledged.

    A subclass knows one program. Its methods make one attempt, and raise `NotYet` or `OSError` if
    another attempt may succeed. All of the nodes' data is below `data`.
    """

    program: ClassVar[str]
    # The program's ports follow this one. The fixtures contain them, so it must never change.
    first_port: ClassVar[int]
    # Whether it has `replace_disk`, `back_up` and `restore`. The two traits leave those to you.
    has_admin: ClassVar[bool] = True

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.written = 0
        # The build that each node runs, or ran last.
        self.builds: dict[int, Build] = {}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    @abstractmethod
    def spawn_node(self, node: int, is_founder: bool) -> None:
        """Calls `spawn` with the program's arguments. Founders create a new cluster."""

    @abstractmethod
    def try_write(self, node: int, number: int) -> None:
        """Makes the write with this number. Repeating it must do no harm."""

    @abstractmethod
    def try_verify(self, node: int) -> None:
        """Fails unless the node has the first `written` writes, and nothing else."""

    @abstractmethod
    def compare(self) -> None:
        """Waits until all nodes have agreed on a digest of their data."""

    @abstractmethod
    def make_leader(self, node: int) -> None:
        """Transfers the leadership."""

    def replace_disk(self, node: int, build: Build) -> None:
        """Restarts a node other than the first without its data, and makes it a voter again."""
        raise NotImplementedError

    def back_up(self) -> None:
        """Writes the file `BACKUP`."""
        raise NotImplementedError

    def restore(self, build: Build) -> None:
        """Starts all nodes without data, and has them load the file `BACKUP`."""
        raise NotImplementedError

    def raft_address(self, node: int) -> str:
        return f"127.0.0.1:{self.first_port + node}"

    def client_port(self, node: int) -> int:
        return self.first_port + 10 + node

    def client_address(self, node: int) -> str:
        return f"127.0.0.1:{self.client_port(node)}"

    def start(self, node: int, build: Build, *, is_founder: bool = False) -> None:
        self.builds[node] = build
        self.spawn_node(node, is_founder)

    def start_all(self, build: Build, *, is_founder: bool = False) -> None:
        for node in NODES:
            self.start(node, build, is_founder=is_founder)

    def stop(self, node: int) -> None:
        """Stops a node as an operator would, with SIGTERM."""
        process = self._processes[node]
        process.terminate()
        code = process.wait(DEADLINE)
        del self._processes[node]
        # tally has no handler for the signal.
        if code not in (0, -signal.SIGTERM):
            raise Failure(f"node {node} exited with {code} when we stopped it")

    def stop_all(self) -> None:
        for node in list(self._processes):
            self.stop(node)

    def kill_all(self) -> None:
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()
        self._processes.clear()

    def write(self, node: int) -> None:
        number = self.written + 1
        self.eventually(f"write {number} at node {node}", lambda: self.try_write(node, number))
        self.written = number

    def verify(self, node: int) -> None:
        self.eventually(f"a read at node {node}", lambda: self.try_verify(node))

    def verify_all(self) -> None:
        """Fails unless every node has every write, and their digests agree."""
        for node in NODES:
            self.verify(node)
        self.compare()

    def eventually(self, task: str, attempt: Callable[[], T]) -> T:
        deadline = time.monotonic() + DEADLINE
        while True:
            for node, process in self._processes.items():
                if process.poll() is not None:
                    raise Failure(f"{task}: node {node} has exited with {process.returncode}")
            try:
                return attempt()
            except (NotYet, OSError, http.client.HTTPException, subprocess.TimeoutExpired) as error:
                if time.monotonic() > deadline:
                    raise Failure(f"{task}: {error}") from error
            time.sleep(0.1)

    def spawn(self, node: int, arguments: list[str], variables: Mapping[str, str]) -> None:
        program = self.builds[node].directory / self.program
        with self._log(node).open("a") as log:
            print(f"== starting {program}", file=log, flush=True)
            self._processes[node] = subprocess.Popen(
                [program, *arguments],
                cwd=self.directory,
                env={**self._environment(node), **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def command(self, node: int, *arguments: str) -> str:
        """Runs a command of the build that this node runs, and returns its output."""
        done = subprocess.run(
            [self.builds[node].directory / self.program, *arguments],
            cwd=self.directory,
            env=self._environment(node),
            capture_output=True,
            text=True,
            timeout=DEADLINE,
            check=False,
        )
        if done.returncode != 0:
            raise NotYet(f"`{' '.join(arguments)}`: {(done.stdout + done.stderr).strip()}")
        return done.stdout.strip()

    def request(self, node: int, method: str, path: str, body: str = "", key: str = "") -> str:
        """Sends an HTTP request, with an idempotency key if there is one, and returns the body."""
        headers = {"Content-Type": "application/json"}
        if key:
            headers["Idempotency-Key"] = key
        port = self.client_port(node)
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=REQUEST_TIMEOUT)
        try:
            connection.request(method, path, body.encode() or None, headers)
            response = connection.getresponse()
            text = response.read().decode().strip()
        finally:
            connection.close()
        if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise NotYet(f"{method} {path}: {response.status} {text}")
        return text

    def log_since_start(self, node: int) -> str:
        return self._log(node).read_text(errors="replace").rpartition("== starting ")[2]

    def last_log_lines(self) -> str:
        lines = []
        for node in sorted(self.builds):
            if self._log(node).exists():
                log = self._log(node).read_text(errors="replace").splitlines()
                lines += [f"    node {node}: {line}" for line in log[-8:]]
        return "\n".join(lines)

    def _log(self, node: int) -> Path:
        return self.directory / f"node{node}.log"

    def _environment(self, node: int) -> dict[str, str]:
        # A developer's own settings must not point our commands at another cluster.
        settings = ("RAFT_", "KV_", "ETCD_", "METRICS", "WEBHOOK", "GROUP_EXISTS")
        inherited = {name: os.environ[name] for name in os.environ if not name.startswith(settings)}
        return {**inherited, **(self.builds[node].variables or {})}


def expect(node: int, found: object, expected: object) -> None:
    """All our reads are linearizable, so a wrong answer is final, and we don't ask again."""
    if found != expected:
        raise Failure(f"node {node} answered {found!r} instead of {expected!r}")
