"""Round time of five node processes, compared with training the same shards on the same cores without a cluster.

    python -m bench.rounds DATA [--rounds 10] [--blocks 3]

DATA is a directory that torchvision.datasets.MNIST(DATA, download=False) can read. Each block first runs a real cluster
with the privacy settings of ``study new``, whose rounds run back to back. It then trains the same five shards of 12,000
images for the same number of rounds in two worker processes: once with a standard PyTorch loop, once with p2pfl-node's.
Alternating in this way spreads background load evenly. A round is timed from its opening to its proposal, on the
leader's clock.

Prints JSON to stdout: medians over all rounds except each cluster's first two. The per-block ratios to plain PyTorch
show the variance between runs.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from appliance.local.cluster import LocalCluster, find_free_base_port
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster, default_privacy
from appliance.protocol.settings import Data, Rounds
from appliance.sdk.views.models import LineageEntry
from bench.isolation import exit_on_sigterm, process_tree_pss_mb
from bench.training_baseline import WorkerPool, load_shard

NODES = 5
WARM_UP_ROUNDS = 2
POLL_INTERVAL_S = 0.2
BASELINES = ("plain", "product")
"""The baselines: a standard PyTorch loop, and p2pfl-node's training loop."""


@dataclass
class Measurements:
    """The measurements of all blocks.

    Attributes:
        blocks: for each block, the round times of the cluster ("round") and of each of ``BASELINES``.
    """

    blocks: list[dict[str, list[float]]] = field(default_factory=list)
    accuracy: list[float] = field(default_factory=list)
    memory_mb: list[float] = field(default_factory=list)
    terms: list[int] = field(default_factory=list)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=10, help="at least 3")
    parser.add_argument("--blocks", type=int, default=3)
    arguments = parser.parse_args()
    exit_on_sigterm()
    measurements = Measurements()
    with tempfile.TemporaryDirectory() as directory:
        for block in range(arguments.blocks):
            lineage = run_cluster(arguments, Path(directory) / f"cluster{block}", measurements)
            seconds = [model.duration_s for model in lineage if model.round > WARM_UP_ROUNDS]
            measurements.blocks.append({"round": seconds} | run_baselines(arguments, Path(directory) / "cache"))
    durations = {
        name: [duration for block in measurements.blocks for duration in block[name]] for name in ("round", *BASELINES)
    }
    report = {
        "rounds": len(durations["round"]),
        **{f"{name}_s": round(statistics.median(seconds), 3) for name, seconds in durations.items()},
        "to_plain_by_block": [
            round(statistics.median(block["round"]) / statistics.median(block["plain"]), 3)
            for block in measurements.blocks
        ],
        "memory_mb_of_a_node": {
            "median": statistics.median(measurements.memory_mb),
            "most": max(measurements.memory_mb),
        },
        "accuracy_by_round": measurements.accuracy,
        "terms_seen": measurements.terms,
    }
    json.dump(report, sys.stdout, indent=2)
    print()


def run_cluster(arguments: argparse.Namespace, directory: Path, measurements: Measurements) -> list[LineageEntry]:
    """Run one cluster, add its results to ``measurements``, and return its lineage."""
    plan = ClusterPlan(
        nodes=NODES,
        base_port=find_free_base_port(NODES),
        data=Data(source="mnist", path=arguments.data),
        rounds=Rounds(interval_s=0.0, deadline_s=120.0),
        privacy=default_privacy(NODES),
    )
    with LocalCluster.running(create_cluster(directory, plan)) as cluster:
        lineage = wait_for_rounds(cluster, arguments.rounds)
        processes = [cluster.trainer, *(node.process for node in cluster.nodes)]
        total_mb = sum(process_tree_pss_mb(process.pid) for process in processes if process is not None)
        measurements.memory_mb.append(round(total_mb / NODES, 1))
        measurements.terms.append(lineage[-1].term)
        cluster.stop()
    measurements.accuracy = [round(model.accuracy, 4) for model in lineage]
    return lineage


def wait_for_rounds(cluster: LocalCluster, rounds: int) -> list[LineageEntry]:
    """Wait until the rounds are committed and evaluated, polling rarely enough not to disturb the measurement."""
    deadline = time.monotonic() + 60.0 + 20.0 * rounds
    while time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
        status = cluster.nodes[0].status()
        if status is not None and status.judged is not None and status.judged.version >= rounds:
            return cluster.nodes[0].lineage()[: rounds + 1]
    raise SystemExit(f"the cluster did not commit {rounds} rounds:\n{cluster.nodes[0].tail_log(20)}")


def run_baselines(arguments: argparse.Namespace, cache: Path) -> dict[str, list[float]]:
    """Train the same shards with each of ``BASELINES``; return the round times."""
    for shard in range(NODES):
        load_shard(arguments.data, cache, shard, NODES)
    seconds = {}
    for variant in BASELINES:
        pool = WorkerPool(variant, arguments.data, cache, NODES, 2)
        pool.train_round(0)
        seconds[variant] = [pool.train_round(round_number) for round_number in range(1, arguments.rounds)]
        pool.stop()
    return seconds


if __name__ == "__main__":
    main()
