"""Builds a release's programs on today's libraries, and on the release's own.

    target/released/0.4.0/ported/    its tutorials and examples, as a workspace on today's libraries
    target/released/0.4.0/new/       the programs that this workspace builds, and today's kv
    target/released/0.4.0/source/    the released commit
    target/released/0.4.0/old/       the programs that it builds

Both workspaces share Cargo's build directory with today's, so that they compile little more than
their own code. Cargo reuses a package if it has the same version, features and profile, and the
same path from its workspace's root. So `ported` has links to today's libraries, and both get
today's lock file, profiles and features. A release's own packages differ in their version.
"""

import filecmp
import json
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
members = {members}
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
    _make_workspace(release, source, ["examples/*", "kv", "testing/suites"])
    names = [*EXAMPLES, "kv", "reminders"]
    packages = [f"--package={name}" for name in [*EXAMPLES, "kv", "suites", "features"]]
    binaries = [f"--bin={name}" for name in names]
    _cargo(f"building {release.version}", source, "build", *packages, *binaries)
    _collect([BUILT / name for name in names], programs)
    stamp.write_text(release.commit)
    return programs


def directory_of_new(release: Release) -> Path:
    return WORK / release.version / "new"


def new_programs(release: Release) -> None:
    """Builds the release's programs on today's libraries, and collects those that we run."""
    kv = TODAYS_PROGRAMS / "kv"
    if not kv.exists():
        raise Failure(f"{kv} is missing: see CONTRIBUTING.md")
    ported = WORK / release.version / "ported"
    _port(release, ported)
    subject = f"of {release.version} on today's libraries"
    everything = ["--profile=test", "--workspace", "--exclude=little_raft*"]
    targets = ["--bins", "--examples", "--tests"]
    _cargo(f"building the programs {subject}", ported, "build", *everything, *targets)
    programs = directory_of_new(release)
    _collect([kv, *(BUILT / name for name in [*EXAMPLES, "reminders"])], programs)
    doctests = ["--doc", "--package=tutorials", "--package=features"]
    _cargo(f"running the READMEs {subject}", ported, "test", *doctests)
    for program in programs.iterdir():
        old = programs.with_name("old") / program.name
        if old.exists() and filecmp.cmp(old, program, shallow=False):
            raise Failure(f"Cargo gave us the old {program.name} for the new one: delete {TARGET}")


def _port(release: Release, tree: Path) -> None:
    """Makes a workspace of the release's programs, in which only the manifests are changed."""
    _extract(release, tree)
    for edit in upgrade_edits(release):
        text = (tree / edit.file).read_text()
        if edit.old not in text:
            raise Failure(f"breaks.toml: {edit.file} of {release.version} has no {edit.old!r}")
        (tree / edit.file).write_text(text.replace(edit.old, edit.new))
    # These two are written against `little_raft::raft`, which is no part of the API.
    for example in ("lab", "model_check"):
        shutil.rmtree(tree / "examples" / example)
    _add_tutorials(tree)
    _add_library_examples(tree)
    _make_workspace(release, tree, ["examples/*", "library_examples", "tutorials"])
    for libraries in ("little_raft", "library"):
        shutil.rmtree(tree / libraries)
        (tree / libraries).symlink_to(ROOT / libraries)


def _make_workspace(release: Release, tree: Path, members: list[str]) -> None:
    """Gives the tree today's settings, in which its own packages keep their version."""
    for manifest in tree.rglob("Cargo.toml"):
        version = f'version = "{release.version}"'
        manifest.write_text(re.sub(r"(?m)^version.workspace = true", version, manifest.read_text()))
    _add_features(tree)
    today = (ROOT / "Cargo.toml").read_text()
    workspace = WORKSPACE.format(members=json.dumps([*members, "features"]))
    (tree / "Cargo.toml").write_text(workspace + today[today.index("[workspace.package]") :])
    shutil.copy(ROOT / "Cargo.lock", tree)


def _add_features(tree: Path) -> None:
    """Adds an empty package, which asks for every feature that today's packages ask for."""
    command = ["cargo", "metadata", "--format-version=1", "--no-deps"]
    wanted: dict[str, set[str]] = {}
    sources: dict[str, str] = {}
    for package in json.loads(subprocess.check_output(command, cwd=ROOT))["packages"]:
        # A macro and a build script have features of their own, and nothing links the fuzzer.
        if package["name"] in ("little_raft_methods_macros", "fuzz"):
            continue
        for dependency in package["dependencies"]:
            name = dependency["name"]
            if dependency["optional"] or dependency["kind"] == "build":
                continue
            if "path" not in dependency:
                sources[name] = f'version = "{dependency["req"]}"'
            elif name.startswith("little_raft"):
                sources[name] = f'path = "../{Path(dependency["path"]).relative_to(ROOT)}"'
            else:
                continue
            features = wanted.setdefault(name, set())
            features.update(dependency["features"])
            features.update(["default"] if dependency["uses_default_features"] else [])
    manifest = '[package]\nname = "features"\nedition = "2024"\n\n[lib]\ntest = false\n\n'
    manifest += "[dependencies]\n"
    for name, features in wanted.items():
        defaults = f"default-features = {json.dumps('default' in features)}"
        named = f"features = {json.dumps(sorted(features - {'default'}))}"
        manifest += f"{name} = {{ {sources[name]}, {defaults}, {named} }}\n"
    (tree / "features/src").mkdir(parents=True)
    (tree / "features/src/lib.rs").touch()
    (tree / "features/Cargo.toml").write_text(manifest)


def _add_tutorials(tree: Path) -> None:
    package = _add_package(tree, "tutorials")
    (package / "src").mkdir()
    readme = tree / "library/sqlite/README.md"
    program = readme.read_text().split("```rust,ignore\n")[1].split("```")[0]
    doctests = ""
    for number, page in enumerate(PAGES):
        shutil.copy2(tree / page, package / f"{number}.md")
        doctests += f'#[doc = include_str!("../{number}.md")]\n'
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
    settings = {
        "CARGO_BUILD_BUILD_DIR": str(TARGET),
        "CARGO_BUILD_WARNINGS": "allow",
        "CARGO_TARGET_DIR": str(BUILT.parent),
    }
    done = subprocess.run(
        ["cargo", *arguments, "--quiet"],
        cwd=workspace,
        env=os.environ | settings,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        raise Failure(f"{done.stdout}\n{task} failed")
    print(f"{task}: ok, {time.monotonic() - began:.0f} s", flush=True)
