"""Creates the virtual environments, runs the frameworks in turn, and prints the comparison."""

import argparse
import json
import platform
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

import numpy as np

import bench.peers
from appliance.common.errors import OperatorError
from appliance.node.membership.cluster_init import default_privacy
from appliance.protocol.settings import Data, Privacy
from appliance.trainer import datasets
from appliance.trainer.datasets.shards import Examples
from bench import isolation
from bench.peers.baseline import Baseline
from bench.peers.contender import PARTICIPANTS, Framework, RunConfig
from bench.peers.flower import Flower
from bench.peers.flower_legacy import FlowerLegacy
from bench.peers.measure import measure, measure_recovery
from bench.peers.ours import P2pflNode
from bench.peers.table import FrameworkResults, as_json, format_table

T = TypeVar("T")

FRAMEWORKS: tuple[Framework, ...] = (
    Baseline(),
    P2pflNode(default_privacy(PARTICIPANTS)),
    P2pflNode(Privacy("sealed")),
    FlowerLegacy(),
    Flower(),
)
RECOVERY_RUN_ROUNDS = 200
"""Enough rounds for a run to outlast the kill of its aggregator and the recovery."""


def main() -> None:
    """Run the benchmark and print the results."""
    arguments = _parse_arguments()
    isolation.exit_on_sigterm()
    selected = [framework for framework in FRAMEWORKS if not arguments.only or framework.key in arguments.only]
    try:
        if not isolation.is_isolated():
            for framework in selected:
                framework.prepare()
            sys.exit(isolation.run_isolated("bench.peers"))
        isolation.exit_with_parent()
        failed = _run(arguments, selected)
    except OperatorError as error:
        sys.exit(str(error))
    sys.exit(1 if failed else 0)


def _parse_arguments() -> argparse.Namespace:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.peers", description=bench.peers.__doc__, formatter_class=raw)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=10, help="rounds per run, at least 2")
    parser.add_argument("--repeats", type=int, default=2, help="runs per framework")
    parser.add_argument("--kills", type=int, default=1, help="aggregator kills per framework")
    parser.add_argument("--only", nargs="+", choices=[framework.key for framework in FRAMEWORKS], metavar="KEY")
    parser.add_argument("--out", type=Path, help="JSON output file")
    arguments = parser.parse_args()
    if arguments.rounds < 2:
        parser.error("--rounds must be at least 2: the first round is a warm-up")
    return arguments


def _run(arguments: argparse.Namespace, selected: Sequence[Framework]) -> bool:
    """Run the selected frameworks; return whether any run failed."""
    entries = {framework.key: FrameworkResults(framework.title) for framework in selected}
    data = arguments.data.absolute()
    with tempfile.TemporaryDirectory() as directory:
        shards = Path(directory) / "shards"
        _write_shards(data, shards, Path(directory) / "cache")

        def attempt(
            measurement: Callable[[Framework, RunConfig], T], framework: Framework, label: str, rounds: int
        ) -> list[T]:
            """Run one measurement in a fresh directory. A failure is recorded and doesn't stop the benchmark."""
            print(f"{framework.key}: {label} (load {isolation.load_average():.1f})", file=sys.stderr, flush=True)
            try:
                with tempfile.TemporaryDirectory(prefix="run-", ignore_cleanup_errors=True) as run_dir:
                    return [measurement(framework, RunConfig(data, shards, Path(run_dir), rounds))]
            except (OperatorError, RuntimeError) as error:
                print(f"{framework.key}: {label} failed: {error}", file=sys.stderr, flush=True)
                entries[framework.key].failures.append(f"{label}: {error}")
                return []

        for number in range(1, arguments.repeats + 1):
            for framework in selected:
                label = f"run {number} of {arguments.repeats}"
                entries[framework.key].runs += attempt(measure, framework, label, arguments.rounds)
        for number in range(1, arguments.kills + 1):
            for framework in (framework for framework in selected if framework.has_aggregator):
                label = f"kill {number} of {arguments.kills}"
                entries[framework.key].recoveries += attempt(measure_recovery, framework, label, RECOVERY_RUN_ROUNDS)
    _report(entries, arguments.out)
    return any(entry.failures for entry in entries.values())


def _write_shards(data: Path, directory: Path, cache: Path) -> None:
    """Export p2pfl-node's shards as .npz files for the other frameworks."""
    directory.mkdir()
    for number in range(PARTICIPANTS):
        source = Data(source="mnist", path=data, shard=number, shards=PARTICIPANTS)
        _write_npz(directory / f"{number}.npz", datasets.load(source, cache / str(number)).training)
    _write_npz(directory / "held-out.npz", datasets.load(Data(source="mnist", path=data), cache / "all").held_out)


def _write_npz(path: Path, examples: Examples) -> None:
    np.savez(path, images=examples.images, labels=examples.labels)


def _report(entries: dict[str, FrameworkResults], out: Path | None) -> None:
    loads = [load for entry in entries.values() for run in entry.runs for load in run.load]
    if loads:
        print(f"Python {platform.python_version()}, load average {min(loads):.1f} to {max(loads):.1f}\n")
    print(format_table(entries, Baseline.key))
    if out is not None:
        out.write_text(json.dumps(as_json(entries), indent=2) + "\n")


if __name__ == "__main__":
    main()
