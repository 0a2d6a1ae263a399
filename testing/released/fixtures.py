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
from stories import found, still_works

FIXTURES = ROOT / "testing/fixtures"
KILLED = "killed.tar.xz"
STOPPED = "stopped.tar.xz"
# Every fixture has this many writes. box_office has one seat more, for the build that opens it.
WRITES = 2


def directory_for(version: str, product: type[Cluster]) -> Path:
    return FIXTURES / minor(version) / "programs" / product.program


def names_for(product: type[Cluster]) -> list[str]:
    return [STOPPED, KILLED, BACKUP] if product.has_admin else [STOPPED, KILLED]


def write(cluster: Cluster, build: Build, directory: Path) -> None:
    """Writes all fixtures of one program into a new directory."""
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
    for name in names_for(type(cluster)):
        shutil.copyfile(cluster.directory / name, directory / name)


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
