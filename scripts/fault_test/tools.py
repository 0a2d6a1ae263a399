"""Builds or fetches the programs that a run needs. They stay inside Cargo's target directory."""

import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
TOOLS = TARGET / "faults" / "tools"

DEBIAN_PACKAGES = {"ip": "iproute2", "nft": "nftables"}


@dataclass
class Checkers:
    registers: Path
    adya: Path


def cargo(*arguments):
    subprocess.run(["cargo", *arguments, "--locked"], cwd=ROOT, check=True)


def build_release(package, program):
    """Returns the directory that has this program of a package."""
    cargo("build", "--release", "--package", package, "--bin", program, "--target-dir", TARGET)
    return TARGET / "release"


def build_checkers():
    build = TOOLS / "checkers"
    manifest = Path(__file__).parent / "checkers" / "Cargo.toml"
    packages = ["--package", "check_registers", "--package", "adya"]
    cargo("build", "--quiet", "--manifest-path", manifest, *packages, "--target-dir", build)
    return Checkers(registers=build / "debug" / "check_registers", adya=build / "debug" / "adya")


def find_network_tools():
    """Makes sure that `ip` and `nft` are on the PATH."""
    os.environ["PATH"] += f":/usr/sbin:/sbin:{TOOLS / 'bin'}"
    for program, package in DEBIAN_PACKAGES.items():
        if shutil.which(program):
            continue
        if not shutil.which("apt-get"):
            raise FileNotFoundError(f"{program} is missing: install {package}")
        unpack_debian_package(program, package)


def unpack_debian_package(program, package):
    """Unpacks a package and the libraries that it lacks. Unlike installing, this needs no root."""
    directory = TOOLS / package
    (directory / "lists" / "partial").mkdir(parents=True, exist_ok=True)
    options = ["-o", f"Dir::State::Lists={directory / 'lists'}", "-o", f"Dir::Cache={directory}"]

    def apt(*arguments):
        return subprocess.check_output(["apt-get", *options, *arguments], cwd=directory, text=True)

    apt("update")
    plan = apt("install", "--simulate", "--reinstall", "--no-install-recommends", package)
    apt("download", *re.findall(r"^Inst (\S+)", plan, re.MULTILINE))
    files = directory / "files"
    for archive in directory.glob("*.deb"):
        subprocess.run(["dpkg", "--extract", archive, files], check=True)

    libraries = ":".join({str(library.parent) for library in files.rglob("lib*.so.*")})
    binary = next(files.glob(f"**/*bin/{program}"))
    wrapper = TOOLS / "bin" / program
    wrapper.parent.mkdir(exist_ok=True)
    wrapper.write_text(f"#!/bin/sh\nLD_LIBRARY_PATH='{libraries}' exec '{binary}' \"$@\"\n")
    wrapper.chmod(0o755)
