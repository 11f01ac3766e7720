"""Checks for spurious elections while five nodes train continuously on this machine.

    python -m bench.elections [--minutes 30]

Uses the embedded digits, the default consensus settings and back-to-back rounds. Once all nodes follow one leader, no
node is killed and no leader steps down (the rotation period is 24 h), so every later term is a spurious election.
Prints JSON to stdout and one progress line per minute to stderr. Exits with 1 if there was a spurious election, a node
exited, or the nodes reported two leaders in one term.

The longest gap is the longest time between two committed models: the training time lost to an election or a stall.
"""

import argparse
import json
import os
import sys
import time
from itertools import pairwise

from appliance.local.cluster import LocalCluster
from appliance.local.cluster_checks import Safety, statuses
from bench.watch import trained_leader, training_flat_out

LOOK_EVERY_S = 5.0
SAY_EVERY_S = 60.0


def main() -> None:
    """Monitor the cluster and print the report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30.0)
    arguments = parser.parse_args()
    safety = Safety()
    with training_flat_out() as cluster:
        leader = trained_leader(cluster)
        first = max(status.term for status in statuses(cluster.nodes))
        began = time.monotonic()
        watch(cluster, safety, arguments.minutes * 60)
        seconds = time.monotonic() - began
        lineage = max((node.lineage() for node in cluster.nodes if node.is_running), key=len)
        running = sum(node.is_running for node in cluster.nodes)
        last = max(status.term for status in statuses(cluster.nodes))
    times = [model.committed_at for model in lineage]
    report = {
        "minutes": round(seconds / 60, 2),
        "cores": os.cpu_count(),
        "first_leader": leader.name,
        "first_term": first,
        "last_term": last,
        "elections": last - first,
        "rounds": len(lineage) - 1,
        "longest_gap_s": round(max((later - earlier for earlier, later in pairwise(times)), default=0.0), 2),
        "nodes_running": running,
        "problems": safety.problems,
    }
    json.dump(report, sys.stdout, indent=2)
    print()
    if last > first or safety.problems or running < len(cluster.nodes):
        raise SystemExit(1)


def watch(cluster: LocalCluster, safety: Safety, seconds: float) -> None:
    """Check the safety invariants and print progress, polling rarely enough not to disturb the cluster."""
    end = time.monotonic() + seconds
    say_at = time.monotonic() + SAY_EVERY_S
    while (left := end - time.monotonic()) > 0:
        time.sleep(min(left, LOOK_EVERY_S))
        safety.look(cluster.nodes)
        if time.monotonic() >= say_at:
            say_at += SAY_EVERY_S
            seen = statuses(cluster.nodes)
            terms = {status.term for status in seen}
            print(f"{left / 60:.0f} min left: round {max(s.round for s in seen)}, terms {terms}", file=sys.stderr)


if __name__ == "__main__":
    main()
