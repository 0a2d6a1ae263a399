"""What an operator does with a cluster of an old build, once there is a new one.

Each story gets a cluster without data or processes. To give the nodes environment variables, start
them with `Build(new.directory, {"NAME": "value"})`.
"""

import secrets
import shutil
from collections.abc import Callable
from functools import partial

from cluster import NODES, Build, Cluster
from failure import Failure, NotYet

Story = Callable[[Cluster, Build, Build], None]


def found(cluster: Cluster, build: Build) -> None:
    """Creates a cluster that has a write, and an agreed digest."""
    cluster.start_all(build, is_founder=True)
    cluster.write(1)
    cluster.verify_all()


def restart(cluster: Cluster, node: int, build: Build) -> None:
    """Restarts a node with this build. It has to catch up on a write, and then lead for one."""
    cluster.stop(node)
    cluster.write(next(other for other in NODES if other != node))
    cluster.start(node, build)
    cluster.verify(node)
    cluster.make_leader(node)
    cluster.write(node)
    cluster.verify_all()


def still_works(cluster: Cluster) -> None:
    """Checks that a cluster still has all its data, and takes more."""
    cluster.verify_all()
    cluster.write(1)
    cluster.verify_all()


def rolling(cluster: Cluster, old: Build, new: Build) -> None:
    """Upgrades each node, rolls it back, and upgrades it again."""
    found(cluster, old)
    first, *_, last = NODES
    for node in NODES:
        # Once all nodes run the new build, there is no way back. So while we try the last node,
        # the first one returns to the old build.
        if node == last:
            restart(cluster, first, old)
        for build in (new, old, new):
            restart(cluster, node, build)
    restart(cluster, first, new)


def stopped(cluster: Cluster, old: Build, new: Build) -> None:
    """Stops all nodes cleanly, and starts the new build on their directories."""
    found(cluster, old)
    cluster.write(1)
    cluster.stop_all()
    cluster.start_all(new)
    still_works(cluster)


def killed(cluster: Cluster, old: Build, new: Build) -> None:
    """Kills all nodes right after a write, and starts the new build on their directories."""
    found(cluster, old)
    cluster.write(1)
    cluster.kill_all()
    cluster.start_all(new)
    still_works(cluster)


def backup(cluster: Cluster, old: Build, new: Build) -> None:
    """Restores a backup of the old build with the new one."""
    found(cluster, old)
    cluster.back_up()
    cluster.kill_all()
    shutil.rmtree(cluster.directory / "data")
    cluster.restore(new)
    still_works(cluster)


def replaced(cluster: Cluster, old: Build, new: Build) -> None:
    """An empty node of the new build joins the old ones, and then an old one joins a new leader."""
    found(cluster, old)
    cluster.replace_disk(3, new)
    still_works(cluster)
    cluster.make_leader(3)
    cluster.replace_disk(2, old)
    still_works(cluster)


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
    for accepted in (f"{first},none", first, f"{second},{first}", second):
        _roll_out(cluster, _with_secret(new, accepted))

    cluster.make_leader(1)
    cluster.stop(3)
    cluster.start(3, _with_secret(new, first))
    cluster.eventually("the withdrawn secret", partial(_require_refusal, cluster, 3))
    _write_without_retry(cluster, 1)


def stories_for(product: type[Cluster]) -> list[Story]:
    stories: list[Story] = [rolling, stopped, killed, secret]
    if product.has_admin:
        stories += [backup, replaced]
    return stories
