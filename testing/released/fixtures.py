"""Writes, opens and freezes the fixtures in `testing/fixtures/RELEASE/programs/PROGRAM/`.

The stories make their data anew in every run, with whatever the old commit builds to that day.
These fixtures are the bytes that it really wrote. The directories are in archives, because they
consist mostly of zeros, and because Git would drop the empty ones.
"""

import shutil
import subprocess
import tarfile
import zlib
from pathlib import Path

from cluster import BACKUP, Build, Cluster
from failure import Failure
from releases import HERE, ROOT, minor
from services import Bookings
from stories import found, still_works
from tally import Tally

FIXTURES = ROOT / "testing/fixtures"
KILLED = "killed.tar.xz"
STOPPED = "stopped.tar.xz"
# Two programs have one more fixture each, from 0.4 on.
EXTRAS: dict[type[Cluster], str] = {Tally: "snapshot.tar.xz", Bookings: "times.tar.xz"}
# Every fixture has this many writes. box_office has one seat more, for the build that opens it.
WRITES = 2


def directory_for(version: str, product: type[Cluster]) -> Path:
    return FIXTURES / minor(version) / "programs" / product.program


def _usual_names(product: type[Cluster]) -> list[str]:
    return [STOPPED, KILLED, BACKUP] if product.has_admin else [STOPPED, KILLED]


def extra_for(version: str, product: type[Cluster]) -> Path | None:
    if product not in EXTRAS or minor(version) == "0.3":
        return None
    return directory_for(version, product) / EXTRAS[product]


def paths_for(version: str, product: type[Cluster]) -> list[Path]:
    extra = extra_for(version, product)
    usual = [directory_for(version, product) / name for name in _usual_names(product)]
    return [*usual, extra] if extra else usual


def write(cluster: Cluster, build: Build, directory: Path) -> None:
    """Writes the usual fixtures of one program into a new directory."""
    # A clean stop saves the state, so the kill leaves a snapshot, and a write that is only logged.
    found(cluster, build)
    cluster.stop_all()
    cluster.start_all(build)
    if cluster.has_admin:
        # This puts a nomination and changes of the members into the log.
        cluster.replace_disk(3, build)
    cluster.write(1)
    cluster.verify_all()
    cluster.kill_all()
    _pack(cluster, KILLED)

    cluster.start_all(build)
    cluster.verify_all()
    if cluster.has_admin:
        cluster.back_up()
    cluster.stop_all()
    _pack(cluster, STOPPED)

    assert cluster.written == WRITES
    directory.mkdir(parents=True)
    for name in _usual_names(type(cluster)):
        shutil.copyfile(cluster.directory / name, directory / name)


def write_extra(cluster: Cluster, build: Build, fixture: Path) -> None:
    """Writes a snapshot of tally, or the times of bookings, both in a snapshot and in the log."""
    found(cluster, build)
    if isinstance(cluster, Bookings):
        cluster.add_times()
        cluster.stop_all()
        cluster.start_all(build)
    cluster.write(1)
    if isinstance(cluster, Bookings):
        cluster.add_times()
    if isinstance(cluster, Tally):
        cluster.fill_log()
    cluster.verify_all()
    cluster.kill_all()
    _pack(cluster, fixture.name)
    shutil.copyfile(cluster.directory / fixture.name, fixture)


def open_whole(cluster: Cluster, build: Build, fixture: Path) -> None:
    """Starts a cluster from a fixture. Its nodes only serve if they match the agreed digest."""
    if not fixture.exists():
        raise Failure(f"{fixture} is missing: see docs/formats.md")
    cluster.written = WRITES
    if fixture.name == BACKUP:
        shutil.copyfile(fixture, cluster.directory / BACKUP)
        cluster.restore(build)
    else:
        subprocess.run(["tar", "-xf", fixture], cwd=cluster.directory, check=True)
        cluster.start_all(build)
    still_works(cluster)
    if isinstance(cluster, Bookings) and fixture.name == EXTRAS[Bookings]:
        cluster.verify_times()


def freeze(version: str) -> None:
    """Adds a release's new fixtures to its list of checksums, and keeps the lines that it has."""
    directory = FIXTURES / minor(version)
    if not directory.is_dir():
        raise Failure(f"{directory} is missing: see docs/formats.md")
    checksums = HERE / "checksums" / f"{minor(version)}.txt"
    lines = checksums.read_text().splitlines() if checksums.exists() else []
    frozen = {line.split(maxsplit=2)[-1] for line in lines}
    for file in sorted(directory.rglob("*")):
        name = file.relative_to(directory).as_posix()
        if file.is_file() and name not in frozen:
            content = file.read_bytes()
            lines.append(f"{zlib.crc32(content):08x} {len(content)} {name}")
    checksums.parent.mkdir(exist_ok=True)
    checksums.write_text("".join(f"{line}\n" for line in lines))


def _pack(cluster: Cluster, name: str) -> None:
    def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return member

    with tarfile.open(cluster.directory / name, "w:xz") as archive:
        archive.add(cluster.directory / "data", "data", filter=without_owner)
