"""Reads the list of releases, and that of the deliberate breaks."""

import tomllib
from dataclasses import dataclass
from pathlib import Path

from failure import Failure

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent


@dataclass(frozen=True)
class Release:
    version: str
    commit: str


@dataclass(frozen=True)
class Edit:
    """A part of an upgrade step: replace every `old` in a file of the release by `new`."""

    file: str
    old: str
    new: str


def releases() -> list[Release]:
    """Returns all releases, oldest first."""
    lines = (HERE / "releases.txt").read_text().splitlines()
    return [Release(*line.split()) for line in lines if line and not line.startswith("#")]


def todays_version() -> str:
    manifest = tomllib.loads((ROOT / "Cargo.toml").read_text())
    return str(manifest["workspace"]["package"]["version"])


def minor(version: str) -> str:
    """Returns "0.3" for "0.3.1". Patch releases change no format, so they share their fixtures."""
    return version.rpartition(".")[0]


def upgrade_edits(release: Release) -> list[Edit]:
    """Returns what the deliberate breaks since `release` ask its programs to change."""
    versions = [known.version for known in releases()]
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text().split())
    edits = []
    for entry in tomllib.loads((HERE / "breaks.toml").read_text()).get("break", []):
        step = " ".join(entry["step"].split())
        if not step or step not in changelog:
            raise Failure(f"CHANGELOG.md lacks this upgrade step of breaks.toml: {step!r}")
        if entry["last_release"] not in versions:
            raise Failure(f"breaks.toml names {entry['last_release']}, which is not a release")
        if versions.index(entry["last_release"]) >= versions.index(release.version):
            edits += [Edit(**edit) for edit in entry.get("edits", [])]
    return edits
