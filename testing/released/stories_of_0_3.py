"""What only happens to a cluster of 0.3: it gets a secret, and its rules change."""

import secrets
import shutil
from functools import partial

from cluster import BACKUP, NODES, Build, Cluster
from failure import Failure, NotYet
from services import Methods
from stories import Story, found, restart, still_works


def _with_secret(build: Build, secret: str) -> Build:
    return Build(build.directory, {"RAFT_SECRET": secret, "RUST_LOG": "warn"})


def _write_without_retry(cluster: Cluster, node: int) -> None:
    try:
        cluster.try_write(node, cluster.written + 1)
    except NotYet as error:
        raise Failure(f"a write has failed at node {node}: {error}") from error
    cluster.written += 1


def _roll_out(cluster: Cluster, build: Build) -> None:
    """Restarts each node. The write while it is down needs both others, whatever they run."""
    for node in NODES:
        leader = node % len(NODES) + 1
        cluster.make_leader(leader)
        cluster.stop(node)
        _write_without_retry(cluster, leader)
        cluster.start(node, build)
        cluster.verify(node)
        _write_without_retry(cluster, node)
    cluster.verify_all()


def _require_refusal(cluster: Cluster, node: int) -> None:
    if "RAFT_SECRET" not in cluster.log_since_start(node):
        raise NotYet(f"node {node} has not logged that its peers refuse it")


def secret(cluster: Cluster, old: Build, new: Build) -> None:
    """Gives a running cluster a secret, and then another one."""
    first = secrets.token_hex(32)
    second = secrets.token_hex(32)
    found(cluster, old)
    # The old release may be unable to read what the node stores from now on, and would never dial.
    cluster.stop(3)
    (data,) = cluster.directory.glob("data/*3")
    old_data = shutil.copytree(data, cluster.directory / "old-data")
    cluster.start(3, old)
    cluster.verify(3)

    for accepted in (f"{first},none", first, f"{second},{first}", second):
        _roll_out(cluster, _with_secret(new, accepted))

    cluster.make_leader(1)
    cluster.stop(3)
    cluster.start(3, _with_secret(new, first))
    cluster.eventually("the withdrawn secret", partial(_require_refusal, cluster, 3))
    cluster.stop(3)
    shutil.rmtree(data)
    old_data.rename(data)
    cluster.start(3, _with_secret(old, second))
    cluster.eventually("the old release", partial(_require_refusal, cluster, 3))
    _write_without_retry(cluster, 1)


def _require_rules(cluster: Cluster, rules: int) -> None:
    cluster.back_up()
    if f"little_raft_methods {rules}\n".encode() not in (cluster.directory / BACKUP).read_bytes():
        raise NotYet(f"the backup does not have the rules {rules}")


def gate(cluster: Cluster, old: Build, new: Build) -> None:
    """The new rules wait for the last node, even while it is down, and then need no command."""
    found(cluster, old)
    restart(cluster, 1, new)
    restart(cluster, 2, new)
    cluster.stop(3)
    cluster.write(2)
    cluster.start(3, old)
    still_works(cluster)
    # Rules never go back, so this also covers all that came before.
    cluster.eventually("the old rules", partial(_require_rules, cluster, 1))
    restart(cluster, 3, new)
    cluster.eventually("the new rules", partial(_require_rules, cluster, 2))
    still_works(cluster)


def stories_for(product: type[Cluster]) -> list[Story]:
    return [secret, gate] if issubclass(product, Methods) else [secret]
