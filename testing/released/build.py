"""Builds a release's programs twice: on the release's own libraries, and on today's.

    target/released/0.3.0/source/    the released commit
    target/released/0.3.0/old/       the programs that it builds
    target/released/0.3.0/ported/    its tutorials and examples, as a workspace on today's libraries
    target/released/0.3.0/new/       the programs that this workspace builds, and today's kv
    target/released/target/          Cargo's directory for both, so that they share other crates

Cargo takes two packages for one if they have the same name, version and dependencies, and the same
path from their workspaces' roots. So we must not share a directory with today's workspace. Our two
builds are safe, because today's libraries lie outside `ported`, and go by their absolute paths.
"""

import filecmp
import os
import re
import shutil
import subprocess
import time
from pathlib import Path

from failure import Failure
from releases import HERE, ROOT, Release, upgrade_edits

TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
WORK = TARGET / "released"
BUILT = WORK / "target/debug"
# `.ci/run` has built today's programs here before it calls us.
TODAYS_PROGRAMS = TARGET / "debug"

EXAMPLES = ["tally", "box_office", "bookings"]
# The pages whose programs run as doctests. The tutorials in `docs` show the code of the examples.
PAGES = [
    "README.md",
    "library/admin/README.md",
    "library/codec/README.md",
    "library/methods/README.md",
    "library/sqlite/README.md",
    "library/testkit/README.md",
]

WORKSPACE = """[workspace]
resolver = "3"
members = ["examples/*", "library_examples", "tutorials"]
# It needs RocksDB, and only uses what `examples/redb_store` does.
exclude = ["examples/stores"]

"""


def old_programs(release: Release) -> Path:
    """Builds the released programs, unless we have them already, and returns their directory."""
    programs = WORK / release.version / "old"
    stamp = programs / "commit"
    if stamp.exists() and stamp.read_text() == release.commit:
        return programs
    source = WORK / release.version / "source"
    _extract(release, source)
    names = [*EXAMPLES, "kv", "reminders"]
    packages = [f"--package={name}" for name in [*EXAMPLES, "kv", "suites"]]
    binaries = [f"--bin={name}" for name in names]
    _cargo(f"building {release.version}", source, "build", "--locked", *packages, *binaries)
    _collect([BUILT / name for name in names], programs)
    stamp.write_text(release.commit)
    return programs


def new_programs(release: Release) -> Path:
    """Checks the release's programs against today's libraries, and returns those that we run."""
    kv = TODAYS_PROGRAMS / "kv"
    for program in (kv, TODAYS_PROGRAMS / "tally"):
        if not program.exists():
            raise Failure(f"{program} is missing: run `cargo build -p kv -p tally` first")
    ported = WORK / release.version / "ported"
    _port(release, ported)
    subject = f"of {release.version} on today's libraries"
    packages = [f"--package={name}" for name in [*EXAMPLES, "tutorials"]]
    _cargo(f"building the tutorials {subject}", ported, "build", *packages)
    programs = WORK / release.version / "new"
    _collect([kv, *(BUILT / name for name in [*EXAMPLES, "reminders"])], programs)
    # The profile for tests would build the libraries again.
    doctests = ["--doc", "--profile=dev", "--package=tutorials"]
    _cargo(f"running the READMEs {subject}", ported, "test", *doctests)
    _cargo(f"checking the examples {subject}", ported, "check", "--workspace", "--all-targets")
    for program in programs.iterdir():
        old = programs.with_name("old") / program.name
        if old.exists() and filecmp.cmp(old, program, shallow=False):
            raise Failure(f"Cargo gave us the old {program.name} for the new one: delete {WORK}")
    return programs


def _port(release: Release, tree: Path) -> None:
    """Makes a workspace of the release's programs, in which only the manifests are changed."""
    _extract(release, tree)
    for edit in upgrade_edits(release):
        text = (tree / edit.file).read_text()
        if edit.old not in text:
            raise Failure(f"breaks.toml: {edit.file} of {release.version} has no {edit.old!r}")
        (tree / edit.file).write_text(text.replace(edit.old, edit.new))
    _add_tutorials(tree)
    _add_library_examples(tree)

    # Without their manifests, the old libraries cannot slip into the build.
    for manifest in [tree / "little_raft/Cargo.toml", *tree.glob("library/*/Cargo.toml")]:
        manifest.unlink()
    library = re.compile(r'path = "(?:\.\./)+(little_raft|library/\w+)"')
    for manifest in tree.rglob("Cargo.toml"):
        text = library.sub(lambda found: f'path = "{ROOT / found[1]}"', manifest.read_text())
        manifest.write_text(text)
    settings = (tree / "Cargo.toml").read_text()
    (tree / "Cargo.toml").write_text(WORKSPACE + settings[settings.index("[workspace.package]") :])
    shutil.copy(ROOT / "Cargo.lock", tree)


def _add_tutorials(tree: Path) -> None:
    package = _add_package(tree, "tutorials")
    (package / "src").mkdir()
    readme = tree / "library/sqlite/README.md"
    program = readme.read_text().split("```rust,ignore\n")[1].split("```")[0]
    doctests = ""
    for number, page in enumerate(PAGES):
        doctests += f'#[doc = include_str!("../../{page}")]\n'
        doctests += f"pub struct Page{number};\n"
    for name, text in [("reminders.rs", program), ("lib.rs", doctests)]:
        (package / "src" / name).write_text(text)
        # With a new modification time, Cargo would build the file again in every run.
        shutil.copystat(readme, package / "src" / name)


def _add_library_examples(tree: Path) -> None:
    package = _add_package(tree, "library_examples")
    for examples in tree.glob("library/*/examples"):
        shutil.copytree(examples, package / "examples", dirs_exist_ok=True)


def _add_package(tree: Path, name: str) -> Path:
    package = tree / name
    package.mkdir()
    shutil.copy(HERE / "packages" / f"{name}.toml", package / "Cargo.toml")
    return package


def _extract(release: Release, tree: Path) -> None:
    command = ["git", "archive", release.commit]
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode != 0:
        raise Failure(f"this clone lacks the commit of {release.version}: `git fetch --unshallow`")
    _make_empty(tree)
    subprocess.run(["tar", "-x"], cwd=tree, input=archive.stdout, check=True)


def _collect(programs: list[Path], directory: Path) -> None:
    _make_empty(directory)
    for program in programs:
        shutil.copy(program, directory)


def _make_empty(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)


def _cargo(task: str, workspace: Path, *arguments: str) -> None:
    """Runs Cargo. We only show its output if it fails, because old programs may cause warnings."""
    began = time.monotonic()
    done = subprocess.run(
        ["cargo", *arguments, "--quiet"],
        cwd=workspace,
        env=os.environ | {"CARGO_TARGET_DIR": str(BUILT.parent)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        raise Failure(f"{done.stdout}\n{task} failed")
    print(f"{task}: ok, {time.monotonic() - began:.0f} s", flush=True)
