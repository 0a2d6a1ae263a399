"""The command line: builds what a run needs, starts the run, and gives the verdict.

The run itself (`run.py`) is process 1 in network, mount and process namespaces of its own. However
it ends, the kernel then kills the nodes, and removes their networks and their data. All that it
hands back are the files in the output directory:

    registers.jsonl   each call on a register, in the format of `check_registers`
    lists.jsonl       kv's transactions, in the format of Elle's list-append workload
    summary.json      counts, and anything that went wrong besides the histories
    faults.log        when each fault was injected
    node-N.log        the output of each node
    operator.log      the output of the commands that create the cluster and change its members

We add `report.txt`, and `violation.html` if a register is not linearizable.
"""

import argparse
import enum
import json
import os
import random
import shutil
import subprocess
import sys
import traceback
from pathlib import Path

from . import tools
from .nemesis import FAULTS, faults_for
from .subjects import SUBJECTS

# An empty history is linearizable, so a pass needs this many successful calls of each kind.
MIN_CALLS = 50


class Verdict(enum.IntEnum):
    """Our exit codes, which are also those of both checkers."""

    PASS = 0
    VIOLATION = 1
    NO_VERDICT = 2


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=sys.modules["__main__"].__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    option = parser.add_argument
    option("subject", choices=SUBJECTS)
    option("seconds", type=float, help="goes on for longer if a kind of fault is still missing")
    option("--stale-reads", action="store_true", help="a control, which each checker must reject")
    option("--fault", action="append", choices=FAULTS, metavar="NAME",
           help=f"only inject these: {', '.join(FAULTS)}")
    option("--slow-fsyncs", type=int, metavar="MS", help="each fsync takes this much longer")
    option("--seed", type=int, default=random.randrange(10**6),
           help="repeats the order of the faults, but not their timing")
    option("--binaries", type=Path, metavar="DIR",
           help="take the program from here, instead of making a release build")
    arguments = parser.parse_args()
    possible = faults_for(SUBJECTS[arguments.subject])
    arguments.fault = arguments.fault or possible
    for name in arguments.fault:
        if name not in possible:
            parser.error(f"{name} cannot be injected into {arguments.subject}")
    return arguments


def build_launcher(milliseconds, output):
    """What to put in front of a command, so that it and its children have slow fsyncs."""
    if not milliseconds:
        return []
    program = output / "slow_fsync"
    subprocess.run(["cc", "-pthread", "-o", program, tools.ROOT / "scripts/slow_fsync.c"], check=True)
    return [program, str(milliseconds)]


def run_in_namespaces(launcher, settings):
    # If we are killed, setpriv has the kernel kill unshare, which in turn takes the run with it.
    command = [*launcher, "setpriv", "--pdeathsig", "KILL", "unshare", "--kill-child"]
    command += ["--net", "--pid", "--mount-proc"]
    if os.geteuid() != 0:
        command.append("--map-root-user")
    command += [sys.executable, "-B", "-m", "fault_test.run", json.dumps(settings)]
    subprocess.run(command, cwd=tools.ROOT / "scripts", check=True)


def ask_checker(name, command, report):
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    # Any other exit code means that the checker itself failed.
    verdict = Verdict(result.returncode) if result.returncode in (0, 1) else Verdict.NO_VERDICT
    report.append(f"\n== {name}: {verdict.name}\n{result.stdout.strip()}")
    return verdict


def judge(output, checkers, is_control):
    """Returns the verdict, and the lines of a report that explains it."""
    summary = json.loads((output / "summary.json").read_text())
    report = [f"{name}: {json.dumps(count)}" for name, count in summary["counts"].items()]

    command = [checkers.registers, output / "registers.jsonl", output / "violation.html"]
    verdicts = [ask_checker("porcupine-rs", command, report)]
    if (output / "lists.jsonl").exists():
        command = [checkers.adya, "check", "-c", "strict-serializable", output / "lists.jsonl"]
        # In milliseconds. The default is one second, which a busy machine can miss.
        command += ["--cycle-search-timeout", "20000"]
        verdicts.append(ask_checker("adya", command, report))

    doubts = summary["doubts"]
    for kind, count in summary["counts"]["successful calls"].items():
        if count < MIN_CALLS:
            doubts.append(f"only {count} calls of the kind '{kind}' succeeded")
    report += [f"\nviolation: {violation}" for violation in summary["violations"]]
    report += [f"\ndoubt: {doubt}" for doubt in doubts]

    if is_control:
        # The control is there to show that no checker is blind, so nothing else may decide it.
        if all(verdict == Verdict.VIOLATION for verdict in verdicts):
            return Verdict.VIOLATION, report
        return Verdict.NO_VERDICT, [*report, "\nnot every checker rejected the stale reads"]
    if Verdict.VIOLATION in verdicts or summary["violations"]:
        return Verdict.VIOLATION, report
    if Verdict.NO_VERDICT in verdicts or doubts:
        return Verdict.NO_VERDICT, report
    return Verdict.PASS, report


def test(arguments):
    tools.find_network_tools()
    checkers = tools.build_checkers()
    subject = SUBJECTS[arguments.subject]
    binaries = arguments.binaries or tools.build_release(subject.package, subject.program)

    name = arguments.subject + ("-stale-reads" if arguments.stale_reads else "")
    output = tools.TARGET / "faults" / name
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    print(f"{name}: seed {arguments.seed}, output in {output}", flush=True)
    run_in_namespaces(build_launcher(arguments.slow_fsyncs, output), {
        "subject": arguments.subject,
        "program": str((binaries / subject.program).resolve(strict=True)),
        "seconds": arguments.seconds,
        "faults": arguments.fault,
        "stale_reads": arguments.stale_reads,
        "seed": arguments.seed,
        "output": str(output),
    })

    verdict, report = judge(output, checkers, arguments.stale_reads)
    text = "\n".join([*report, f"\n{name} with seed {arguments.seed}: {verdict.name}\n"])
    (output / "report.txt").write_text(text)
    print(text, end="")
    return verdict


def main():
    try:
        return test(parse_arguments())
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"no verdict: {error}", file=sys.stderr)
    except Exception:
        # Python would exit with 1, which is our code for a violation.
        traceback.print_exc()
    return Verdict.NO_VERDICT
