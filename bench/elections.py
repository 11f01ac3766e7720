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
from appliance.local.cluster_checks import SafetyChecker, fetch_statuses
from bench.watch import busy_cluster, wait_for_leader

POLL_INTERVAL_S = 5.0
PROGRESS_INTERVAL_S = 60.0


def main() -> None:
    """Monitor the cluster and print the report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30.0)
    arguments = parser.parse_args()
    safety = SafetyChecker()
    with busy_cluster() as cluster:
        leader = wait_for_leader(cluster)
        first_term = max(status.term for status in fetch_statuses(cluster.nodes))
        start = time.monotonic()
        monitor(cluster, safety, arguments.minutes * 60)
        seconds = time.monotonic() - start
        lineage = max((node.lineage() for node in cluster.nodes if node.is_running), key=len)
        running = sum(node.is_running for node in cluster.nodes)
        last_term = max(status.term for status in fetch_statuses(cluster.nodes))
    times = [model.committed_at for model in lineage]
    report = {
        "minutes": round(seconds / 60, 2),
        "cores": os.cpu_count(),
        "first_leader": leader.name,
        "first_term": first_term,
        "last_term": last_term,
        "elections": last_term - first_term,
        "rounds": len(lineage) - 1,
        "longest_gap_s": round(max((later - earlier for earlier, later in pairwise(times)), default=0.0), 2),
        "nodes_running": running,
        "problems": safety.violations,
    }
    json.dump(report, sys.stdout, indent=2)
    print()
    if last_term > first_term or safety.violations or running < len(cluster.nodes):
        raise SystemExit(1)


def monitor(cluster: LocalCluster, safety: SafetyChecker, seconds: float) -> None:
    """Check the safety invariants and print progress, polling rarely enough not to disturb the cluster."""
    deadline = time.monotonic() + seconds
    next_progress = time.monotonic() + PROGRESS_INTERVAL_S
    while (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(remaining, POLL_INTERVAL_S))
        safety.check(cluster.nodes)
        if time.monotonic() >= next_progress:
            next_progress += PROGRESS_INTERVAL_S
            node_statuses = fetch_statuses(cluster.nodes)
            terms = {status.term for status in node_statuses}
            print(
                f"{remaining / 60:.0f} min left: round {max(s.round for s in node_statuses)}, terms {terms}",
                file=sys.stderr,
            )


if __name__ == "__main__":
    main()
