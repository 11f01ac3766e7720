"""Measures the time to the next leader and to the next model after `kill -9` of the leader.

    python -m bench.trial_failover [--baseline COMMIT]

Five real nodes run the trial study on the loopback interface, with the settings that `init` writes. The leader is
killed once, soon after the first trained model, and stays down. Prints JSON, by release.
"""

import argparse
import json
import sys
import time
from pathlib import Path

from appliance.common.errors import OperatorError
from bench import isolation
from bench.arguments import add_baseline_option, add_process_options
from bench.real_cluster import RealCluster
from bench.releases import Release, select_releases
from bench.synthetic_cluster import temporary_programs

NODES = 5
SETTLING_S = 2.0
LEADER_POLL_INTERVAL_S = 0.02


def measure(release: Release, timeout_s: float, logs: Path | None) -> dict[str, float]:
    """Return the seconds from the kill until a surviving node knows a new leader, and until it has a new model."""
    with temporary_programs(logs) as programs:
        cluster = RealCluster(programs, release, NODES)
        cluster.create()
        cluster.start_nodes()

        def trained_rounds(home: Path) -> int:
            return max((commit.study_round or 0 for commit in cluster.commits(home)), default=0)

        cluster.wait(lambda: all(map(trained_rounds, cluster.homes)), "the first trained model", timeout_s)
        time.sleep(SETTLING_S)
        leader = cluster.wait(cluster.agreed_leader, "a leader", timeout_s)
        survivor = next(home for home in cluster.homes if home.name != leader)
        rounds = trained_rounds(survivor)

        def has_new_leader() -> bool:
            return cluster.leader_at(survivor) not in (None, leader)

        killed_at = time.monotonic()
        programs.kill(leader)
        cluster.wait(has_new_leader, "the next leader", timeout_s, LEADER_POLL_INTERVAL_S)
        leader_s = time.monotonic() - killed_at
        cluster.wait(lambda: trained_rounds(survivor) > rounds, "the next model", timeout_s)
        model_s = time.monotonic() - killed_at
    return {"leader_s": round(leader_s, 2), "model_s": round(model_s, 1)}


def main() -> None:
    """Run the command line."""
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.trial_failover", description=__doc__, formatter_class=raw)
    add_baseline_option(parser)
    add_process_options(parser)
    options = parser.parse_args()
    output = {}
    try:
        releases = select_releases(options.baseline)
        isolation.enter_namespaces("bench.trial_failover")
        for name, release in releases.items():
            output[name] = measure(release, options.timeout, options.logs and options.logs / name)
            print(f"{name}: {output[name]}", file=sys.stderr, flush=True)
    except OperatorError as error:
        sys.exit(str(error))
    print(json.dumps(output, indent=2))


if __name__ == "__main__":
    main()
