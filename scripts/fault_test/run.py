"""One run, from the start of the cluster to the last read. `main.py` starts it in namespaces."""

import json
import subprocess
import sys
from pathlib import Path

from . import network
from .cluster import Cluster, Stuck
from .nemesis import Nemesis
from .subjects import SUBJECTS, Violation
from .workload import Workload


def run(subject, program, seconds, faults, stale_reads, seed, output):
    output = Path(output)
    # The nodes keep their data in memory that disappears with our namespace. A real disk would add
    # nothing, because killing a process does not lose what it has written without an fsync.
    data = output / "data"
    data.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", data], check=True)
    network.create_bridge()

    subject = SUBJECTS[subject](program, data, output)
    cluster = Cluster(subject)
    workload = Workload(cluster, stale_reads)
    nemesis = Nemesis(cluster, workload, seed)
    try:
        for node in cluster.members:
            cluster.start(node)
        cluster.wait_until("the cluster is created", subject.bootstrap)
        workload.start()
        workload.wait_for_progress()
        nemesis.run(faults, seconds)
        workload.stop()
        workload.read_everything()
        cluster.check_processes()
    except Violation as violation:
        workload.violations.append(str(violation))
    except Stuck as stuck:
        workload.doubts.append(str(stuck))
    finally:
        workload.stop()

    workload.save(output)
    counts = {
        "seconds": workload.now() // 10**9,
        "faults": nemesis.injected.total(),
        "faults by kind": nemesis.injected,
        "packets dropped or corrupted": nemesis.packets_hit,
        "leaders elected": len(subject.elections()),
        "snapshots installed": subject.snapshots_installed(),
        **workload.counts(),
    }
    summary = {"counts": counts, "violations": workload.violations, "doubts": workload.doubts}
    (output / "summary.json").write_text(json.dumps(summary, indent=2) + "\n")


if __name__ == "__main__":
    run(**json.loads(sys.argv[1]))
