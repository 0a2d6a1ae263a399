#!/usr/bin/env python3
"""Checks our promises to the users of every release in `releases.txt`.

Their programs still compile, their data still opens, and their clusters can be upgraded one node at
a time. Today's kv and tally must be in `target/debug`. The nodes listen on ports from 21000 to
21499.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import build
import fixtures
import stories_of_0_3
from cluster import Build, Cluster
from database import Kv
from failure import Failure
from releases import minor, releases, todays_version
from services import Bookings, BoxOffice, Reminders
from stories import Story, stories_for
from tally import Tally, followers

PRODUCTS: list[type[Cluster]] = [Tally, BoxOffice, Bookings, Reminders, Kv]


@dataclass(frozen=True)
class Trial:
    """Something to do with a new cluster of one product."""

    product: type[Cluster]
    title: str
    action: Callable[[Cluster], None]

    @property
    def name(self) -> str:
        return f"{self.product.program} {self.title}"

    def passes(self) -> bool:
        began = time.monotonic()
        cluster = self.product(Path(tempfile.mkdtemp(prefix="released-")))
        try:
            self.action(cluster)
        except (Failure, OSError, subprocess.SubprocessError) as error:
            report = f"{self.name}: FAILED: {error}\n{cluster.last_log_lines()}\n"
            _say(f"{report}    The data and the logs are in {cluster.directory}")
            return False
        finally:
            cluster.kill_all()
        shutil.rmtree(cluster.directory)
        _say(f"{self.name}: ok, {time.monotonic() - began:.0f} s")
        return True


def _say(text: str) -> None:
    # `print` would write the newline separately, and another thread could get in between.
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def _play(story: Story, old: Build, new: Build, cluster: Cluster) -> None:
    story(cluster, old, new)


def _fixture_trials(version: str, product: type[Cluster], programs: Build) -> list[Trial]:
    trials = []
    for name in fixtures.names_for(product):
        fixture = fixtures.directory_for(version, product) / name
        action = partial(fixtures.open_whole, build=programs, fixture=fixture)
        trials.append(Trial(product, f"{minor(version)} fixture {name}", action))
    return trials


def _todays_tally_trials(version: str, old: Build) -> list[Trial]:
    """The tutorial's program has changed since 0.3, and its readers may upgrade to the new one."""
    today = Build(build.TODAYS_PROGRAMS)
    stories = stories_for(Tally) + ([followers] if minor(version) == "0.3" else [])
    trials = [
        Trial(Tally, f"{version} story {story.__name__}", partial(_play, story, old, today))
        for story in stories
    ]
    trials += _fixture_trials(version, Tally, today)
    return [replace(trial, title=f"{trial.title}, with today's program") for trial in trials]


def checks() -> list[Trial]:
    """Builds the programs, which is a check in itself, and returns what to do with them."""
    trials = []
    for release in releases():
        old = Build(build.old_programs(release))
        new = Build(build.new_programs(release))
        for product in PRODUCTS:
            stories = stories_for(product)
            if minor(release.version) == "0.3":
                stories += stories_of_0_3.stories_for(product)
            for story in stories:
                title = f"{release.version} story {story.__name__}"
                trials.append(Trial(product, title, partial(_play, story, old, new)))
            trials += _fixture_trials(release.version, product, new)
        trials += _todays_tally_trials(release.version, old)
    # The next release may have its fixtures already.
    version = todays_version()
    if all(minor(release.version) != minor(version) for release in releases()):
        for product in PRODUCTS:
            if fixtures.directory_for(version, product).exists():
                trials += _fixture_trials(version, product, Build(build.TODAYS_PROGRAMS))
    return trials


def missing_fixtures(version: str) -> list[Trial]:
    """Returns the trials that write the fixtures that this version lacks."""
    release = next((known for known in releases() if known.version == version), None)
    if release is None and version != todays_version():
        raise Failure(f"{version} is neither a release nor the version in Cargo.toml")
    programs = Build(build.old_programs(release) if release else build.TODAYS_PROGRAMS)
    trials = []
    for product in PRODUCTS:
        directory = fixtures.directory_for(version, product)
        if not directory.exists():
            action = partial(fixtures.write, build=programs, directory=directory)
            trials.append(Trial(product, f"{version} writing fixtures", action))
    return trials


def run_all(trials: list[Trial]) -> None:
    """Runs the products side by side, since they mostly wait. Each has only one set of ports."""

    def failures_of(product: type[Cluster]) -> list[str]:
        failures = []
        for trial in trials:
            if trial.product is product and not trial.passes():
                failures.append(trial.name)
        return failures

    with ThreadPoolExecutor(len(PRODUCTS)) as pool:
        failed = [name for names in pool.map(failures_of, PRODUCTS) for name in names]
    if failed:
        raise Failure(f"{len(failed)} of {len(trials)} failed: {', '.join(failed)}")
    print(f"all {len(trials)} passed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--only", metavar="TEXT", help="run the trials whose names contain this")
    modes.add_argument("--write-fixtures", metavar="VERSION", help="write its missing fixtures")
    modes.add_argument("--freeze", metavar="VERSION", help="record the checksums of its fixtures")
    options = parser.parse_args()
    if options.freeze:
        fixtures.freeze(options.freeze)
    elif options.write_fixtures:
        run_all(missing_fixtures(options.write_fixtures))
    else:
        trials = [trial for trial in checks() if (options.only or "") in trial.name]
        if not trials:
            raise Failure(f"no trial has {options.only!r} in its name")
        run_all(trials)


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
