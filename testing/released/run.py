#!/usr/bin/env python3
"""Checks our promises to the users of every release in `releases.txt`.

Their programs still compile, and their data still opens. A cluster of the latest release can be
upgraded one node at a time. Today's programs must be in `target/debug`. The nodes listen on ports
from 21000 to 21499.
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
from cluster import Build, Cluster
from database import Kv
from failure import Failure
from releases import minor, releases, todays_version
from services import Bookings, BoxOffice, Reminders
from stories import Story, rolling, stories_for
from tally import Tally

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
    for fixture in fixtures.paths_for(version, product):
        action = partial(fixtures.open_whole, build=programs, fixture=fixture)
        trials.append(Trial(product, f"{minor(version)} fixture {fixture.name}", action))
    return trials


def _story_trial(product: type[Cluster], story: Story, old: Build, new: Build) -> Trial:
    return Trial(product, f"story {story.__name__}", partial(_play, story, old, new))


def build_all() -> None:
    """Builds the programs, which is a check in itself."""
    build.old_programs(releases()[-1])
    for release in releases():
        build.new_programs(release)


def checks() -> list[Trial]:
    """Returns what to do with the programs that have been built."""
    latest = releases()[-1]
    old = Build(build.old_programs(latest))
    today = Build(build.TODAYS_PROGRAMS)
    trials = []
    # Today's bookings handles its times with another library than the released programs.
    with_todays_program = [_story_trial(Bookings, rolling, old, today)]
    for release in releases():
        new = Build(build.directory_of_new(release))
        for product in PRODUCTS:
            trials += _fixture_trials(release.version, product, new)
            if release == latest:
                trials += [_story_trial(product, story, old, new) for story in stories_for(product)]
        with_todays_program += _fixture_trials(release.version, Bookings, today)
    trials += [replace(it, title=f"{it.title}, with today's program") for it in with_todays_program]
    # The next release may have its fixtures already.
    version = todays_version()
    if minor(latest.version) != minor(version):
        for product in PRODUCTS:
            if fixtures.directory_for(version, product).exists():
                trials += _fixture_trials(version, product, today)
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
        extra = fixtures.extra_for(version, product)
        if extra and not extra.exists():
            action = partial(fixtures.write_extra, build=programs, fixture=extra)
            trials.append(Trial(product, f"{version} writing {extra.name}", action))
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
    modes.add_argument("--build", action="store_true", help="only build the programs")
    modes.add_argument("--built", action="store_true", help="use the programs of the last --build")
    modes.add_argument("--write-fixtures", metavar="VERSION", help="write its missing fixtures")
    modes.add_argument("--freeze", metavar="VERSION", help="record the checksums of its fixtures")
    options = parser.parse_args()
    if options.freeze:
        fixtures.freeze(options.freeze)
    elif options.build:
        build_all()
    elif options.write_fixtures:
        run_all(missing_fixtures(options.write_fixtures))
    else:
        if not options.built:
            build_all()
        trials = [trial for trial in checks() if (options.only or "") in trial.name]
        if not trials:
            raise Failure(f"no trial has {options.only!r} in its name")
        run_all(trials)


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
