"""Compares the round time of secure aggregation, the sealed exchange and an unencrypted exchange in one run.

    python -m bench.exchanges DATA [--rounds 4] [--turns 12]

DATA is a directory that torchvision.datasets.MNIST(DATA, download=False) can read. Three real five-node clusters run
side by side: ``sum`` (secure aggregation), ``sealed``, and ``open``, which is the sealed exchange without its
encryption (``bench.unencrypted_node``). Only one trains at a time. They take turns every few rounds, so that background
load affects them equally. The other clusters' trainers are suspended meanwhile, because idle sites train their local
models. A round is timed from its opening to its proposal, on the leader's clock; the first round of each turn is
discarded. Prints JSON to stdout.
"""

import argparse
import contextlib
import itertools
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.local import cluster
from appliance.local.cluster import LocalCluster, find_free_base_port
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Data, Delivery, Privacy, Rounds
from appliance.sdk.client import NodeApi
from appliance.sdk.views.models import LineageEntry
from bench import unencrypted_node
from bench.isolation import exit_on_sigterm
from bench.rounds import NODES, POLL_INTERVAL_S

NO_DELAY = Delivery(window_s=0.0)
"""Disables the delivery window, which is deliberate idle time."""
TURN_TIMEOUT_S = 120.0
"""The timeout for the rounds of one turn."""


@dataclass
class Variant:
    """A cluster and its study, running one of the compared exchange protocols.

    Attributes:
        trainer_session: the session id of the trainer's processes.
        turns: the round times of each turn.
    """

    name: str
    study: StudyName
    node: NodeApi
    trainer_session: int
    turns: list[list[float]] = field(default_factory=list)

    def run_turn(self, rounds: int) -> None:
        """Resume the study until ``rounds`` complete rounds are committed, then pause it."""
        self.signal("CONT")
        self.node.submit_request(SetStudyState(self.study, "resume"))
        first = len(self.node.lineage(self.study)) + 1  # + 1: the first round began in an earlier turn
        lineage = self.wait_for_models(first + rounds)
        self.pause()
        self.turns.append([model.duration_s for model in lineage[first : first + rounds]])

    def pause(self) -> None:
        """Pause the study and suspend the trainer."""
        self.node.submit_request(SetStudyState(self.study, "pause"))
        self.signal("STOP")

    def signal(self, name: str) -> None:
        """Send a signal to all processes of the trainer."""
        subprocess.run(["pkill", "--signal", name, "--session", str(self.trainer_session)], check=True)

    def wait_for_models(self, models: int) -> list[LineageEntry]:
        """Wait until the study has this many models; return them."""
        deadline = time.monotonic() + TURN_TIMEOUT_S
        while time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_S)
            with contextlib.suppress(OperatorError):  # the node is starting
                lineage = self.node.lineage(self.study)
                if len(lineage) >= models:
                    return lineage
        raise SystemExit(f"the study {self.name} did not have {models} models in {TURN_TIMEOUT_S:g} s")


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=4, help="rounds per turn")
    parser.add_argument("--turns", type=int, default=12, help="turns per exchange protocol")
    arguments = parser.parse_args()
    exit_on_sigterm()
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        variants = [
            start_variant(stack, Path(directory), "sum", _plan(arguments.data, Privacy("sum"), Delivery())),
            start_variant(stack, Path(directory), "sealed", _plan(arguments.data, Privacy(), NO_DELAY)),
            start_variant(stack, Path(directory), "open", _plan(arguments.data, Privacy(), NO_DELAY)),
        ]
        for turn in range(arguments.turns):
            for variant in variants[turn % 3 :] + variants[: turn % 3]:
                variant.run_turn(arguments.rounds)
            seconds = ", ".join(f"{variant.name} {statistics.median(variant.turns[-1]):.2f} s" for variant in variants)
            print(f"turn {turn + 1} of {arguments.turns}: {seconds}", file=sys.stderr, flush=True)
    json.dump(build_report(variants), sys.stdout, indent=2)
    print()


def _plan(data: Path, privacy: Privacy, delivery: Delivery) -> ClusterPlan:
    return ClusterPlan(
        nodes=NODES,
        base_port=find_free_base_port(NODES),
        data=Data(source="mnist", path=data),
        rounds=Rounds(interval_s=0.0, deadline_s=120.0),
        delivery=delivery,
        privacy=privacy,
    )


def start_variant(stack: contextlib.ExitStack, directory: Path, name: str, plan: ClusterPlan) -> Variant:
    """Start a cluster, and pause its study after two rounds of training."""
    program = cluster.cli_command

    def patched_program(*command: object) -> list[str]:
        if name == "open" and command[0] == "run":
            return [sys.executable, "-P", unencrypted_node.__file__, *map(str, command)]
        return program(*command)

    with mock.patch.object(cluster, program.__name__, patched_program):
        running = stack.enter_context(LocalCluster.running(create_cluster(directory / name, plan)))
    assert running.trainer is not None
    variant = Variant(name, plan.study.name, NodeApi(running.nodes[0].config.state), running.trainer.pid)
    stack.callback(variant.signal, "CONT")  # a suspended process can't handle SIGTERM
    variant.wait_for_models(3)
    variant.pause()
    return variant


def build_report(variants: Sequence[Variant]) -> dict[str, object]:
    """Return the median round times, and the quartiles of each turn's ratio to the same turn of ``open``."""
    medians = {variant.name: [statistics.median(turn) for turn in variant.turns] for variant in variants}
    ratios = {
        name: statistics.quantiles(
            [seconds / baseline for seconds, baseline in zip(turns, medians["open"], strict=True)]
        )
        for name, turns in medians.items()
    }
    return {
        "rounds_of_each": sum(map(len, variants[0].turns)),
        "seconds": {variant.name: round(statistics.median(itertools.chain(*variant.turns)), 3) for variant in variants},
        "to_open": {name: round(median, 3) for name, (_, median, _) in ratios.items()},
        "to_open_quartiles": {name: [round(low, 3), round(high, 3)] for name, (low, _, high) in ratios.items()},
    }


if __name__ == "__main__":
    main()
