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
from appliance.common.settings import Data, Delivery, Privacy, Rounds
from appliance.config.cluster_init import ClusterPlan, create_cluster
from appliance.local import cluster
from appliance.local.cluster import LocalCluster, free_base_port
from appliance.operator.client import NodeApi
from appliance.operator.views import LineageEntry
from appliance.protocol.requests import SetStudyState
from bench import unencrypted_node
from bench.isolation import exit_when_terminated
from bench.rounds import NODES, POLL_S

AT_ONCE = Delivery(window_s=0.0)
"""Disables the delivery window, which is deliberate idle time."""
MOST_S = 120.0
"""The timeout for the rounds of one turn."""


@dataclass
class Way:
    """A cluster and its study, running one of the compared exchange protocols.

    Attributes:
        trainer_session: the session id of the trainer's processes.
        turns: the round times of each turn.
    """

    name: str
    study: StudyName
    node: NodeApi
    trainer: int
    turns: list[list[float]] = field(default_factory=list)

    def run(self, rounds: int) -> None:
        """Resume the study until ``rounds`` complete rounds are committed, then pause it."""
        self.signal("CONT")
        self.node.ask(SetStudyState(self.study, "resume"))
        first = len(self.node.lineage(self.study)) + 1  # + 1: the first round began in an earlier turn
        lineage = self.after(first + rounds)
        self.rest()
        self.turns.append([model.duration_s for model in lineage[first : first + rounds]])

    def rest(self) -> None:
        """Pause the study and suspend the trainer."""
        self.node.ask(SetStudyState(self.study, "pause"))
        self.signal("STOP")

    def signal(self, name: str) -> None:
        """Send a signal to all processes of the trainer."""
        subprocess.run(["pkill", "--signal", name, "--session", str(self.trainer)], check=True)

    def after(self, models: int) -> list[LineageEntry]:
        """Wait until the study has this many models; return them."""
        end = time.monotonic() + MOST_S
        while time.monotonic() < end:
            time.sleep(POLL_S)
            with contextlib.suppress(OperatorError):  # the node is starting
                lineage = self.node.lineage(self.study)
                if len(lineage) >= models:
                    return lineage
        raise SystemExit(f"the study {self.name} did not have {models} models in {MOST_S:g} s")


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=4, help="rounds per turn")
    parser.add_argument("--turns", type=int, default=12, help="turns per exchange protocol")
    arguments = parser.parse_args()
    exit_when_terminated()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        ways = [
            begun(stack, Path(folder), "sum", _plan(arguments.data, Privacy("sum"), Delivery())),
            begun(stack, Path(folder), "sealed", _plan(arguments.data, Privacy(), AT_ONCE)),
            begun(stack, Path(folder), "open", _plan(arguments.data, Privacy(), AT_ONCE)),
        ]
        for turn in range(arguments.turns):
            for way in ways[turn % 3 :] + ways[: turn % 3]:
                way.run(arguments.rounds)
            seconds = ", ".join(f"{way.name} {statistics.median(way.turns[-1]):.2f} s" for way in ways)
            print(f"turn {turn + 1} of {arguments.turns}: {seconds}", file=sys.stderr, flush=True)
    json.dump(report(ways), sys.stdout, indent=2)
    print()


def _plan(data: Path, privacy: Privacy, delivery: Delivery) -> ClusterPlan:
    return ClusterPlan(
        nodes=NODES,
        base_port=free_base_port(NODES),
        data=Data(source="mnist", path=data),
        rounds=Rounds(interval_s=0.0, deadline_s=120.0),
        delivery=delivery,
        privacy=privacy,
    )


def begun(stack: contextlib.ExitStack, folder: Path, name: str, plan: ClusterPlan) -> Way:
    """Start a cluster, and pause its study after two rounds of training."""
    program = cluster.program

    def other(*command: object) -> list[str]:
        if name == "open" and command[0] == "run":
            return [sys.executable, "-P", unencrypted_node.__file__, *map(str, command)]
        return program(*command)

    with mock.patch.object(cluster, program.__name__, other):
        running = stack.enter_context(LocalCluster.running(create_cluster(folder / name, plan)))
    assert running.trainer is not None
    way = Way(name, plan.study.name, NodeApi(running.nodes[0].config.state), running.trainer.pid)
    stack.callback(way.signal, "CONT")  # a suspended process can't handle SIGTERM
    way.after(3)
    way.rest()
    return way


def report(ways: Sequence[Way]) -> dict[str, object]:
    """Return the median round times, and the quartiles of each turn's ratio to the same turn of ``open``."""
    medians = {way.name: [statistics.median(turn) for turn in way.turns] for way in ways}
    ratios = {
        name: statistics.quantiles([one / other for one, other in zip(turns, medians["open"], strict=True)])
        for name, turns in medians.items()
    }
    return {
        "rounds_of_each": sum(map(len, ways[0].turns)),
        "seconds": {way.name: round(statistics.median(itertools.chain(*way.turns)), 3) for way in ways},
        "to_open": {name: round(median, 3) for name, (_, median, _) in ratios.items()},
        "to_open_quartiles": {name: [round(low, 3), round(high, 3)] for name, (low, _, high) in ratios.items()},
    }


if __name__ == "__main__":
    main()
