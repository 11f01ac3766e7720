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
from appliance.common.settings import Data, Privacy
from appliance.config.cluster_init import privacy_for
from appliance.trainer import datasets
from appliance.trainer.shards import Examples
from bench import isolation
from bench.peers.baseline import Floor
from bench.peers.contender import PARTICIPANTS, Contender, Job
from bench.peers.flower import Flower
from bench.peers.flower_legacy import FlowerLegacy
from bench.peers.gossip import Gossip
from bench.peers.measure import kill, measure
from bench.peers.ours import Ours
from bench.peers.table import Entry, as_json, table

T = TypeVar("T")

CONTENDERS: tuple[Contender, ...] = (
    Floor(),
    Ours(privacy_for(PARTICIPANTS)),
    Ours(Privacy("sealed")),
    FlowerLegacy(),
    Gossip(),
    Flower(),
)
MORE_ROUNDS = 200
"""Enough rounds for a run to outlast the kill of its aggregator and the recovery."""


def main() -> None:
    """Run the benchmark and print the results."""
    arguments = _parse()
    isolation.exit_when_terminated()
    chosen = [contender for contender in CONTENDERS if not arguments.only or contender.key in arguments.only]
    try:
        if not isolation.is_inside():
            for contender in chosen:
                contender.prepare()
            sys.exit(isolation.run_again("bench.peers"))
        isolation.end_with_the_outside()
        failed = _run(arguments, chosen)
    except OperatorError as error:
        sys.exit(str(error))
    sys.exit(1 if failed else 0)


def _parse() -> argparse.Namespace:
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("python -m bench.peers", description=bench.peers.__doc__, formatter_class=raw)
    parser.add_argument("data", type=Path)
    parser.add_argument("--rounds", type=int, default=10, help="rounds per run, at least 2")
    parser.add_argument("--repeats", type=int, default=2, help="runs per framework")
    parser.add_argument("--kills", type=int, default=1, help="aggregator kills per framework")
    parser.add_argument("--only", nargs="+", choices=[contender.key for contender in CONTENDERS], metavar="KEY")
    parser.add_argument("--out", type=Path, help="JSON output file")
    arguments = parser.parse_args()
    if arguments.rounds < 2:
        parser.error("--rounds must be at least 2: the first round is a warm-up")
    return arguments


def _run(arguments: argparse.Namespace, chosen: Sequence[Contender]) -> bool:
    """Run the selected frameworks; return whether any run failed."""
    entries = {contender.key: Entry(contender.title) for contender in chosen}
    data = arguments.data.absolute()
    with tempfile.TemporaryDirectory() as folder:
        shards = Path(folder) / "shards"
        _write_shards(data, shards, Path(folder) / "cache")

        def attempt(take: Callable[[Contender, Job], T], contender: Contender, what: str, rounds: int) -> list[T]:
            """Run one measurement in a fresh directory. A failure is recorded and doesn't stop the benchmark."""
            print(f"{contender.key}: {what} (load {isolation.load():.1f})", file=sys.stderr, flush=True)
            try:
                with tempfile.TemporaryDirectory(prefix="run-", ignore_cleanup_errors=True) as place:
                    return [take(contender, Job(data, shards, Path(place), rounds))]
            except (OperatorError, RuntimeError) as error:
                print(f"{contender.key}: {what} failed: {error}", file=sys.stderr, flush=True)
                entries[contender.key].failures.append(f"{what}: {error}")
                return []

        for number in range(1, arguments.repeats + 1):
            for contender in chosen:
                what = f"run {number} of {arguments.repeats}"
                entries[contender.key].runs += attempt(measure, contender, what, arguments.rounds)
        for number in range(1, arguments.kills + 1):
            for contender in (contender for contender in chosen if contender.can_be_killed):
                what = f"kill {number} of {arguments.kills}"
                entries[contender.key].recoveries += attempt(kill, contender, what, MORE_ROUNDS)
    _print(entries, arguments.out)
    return any(entry.failures for entry in entries.values())


def _write_shards(data: Path, folder: Path, cache: Path) -> None:
    """Export p2pfl-node's shards as .npz files for the other frameworks."""
    folder.mkdir()
    for number in range(PARTICIPANTS):
        source = Data(source="mnist", path=data, shard=number, shards=PARTICIPANTS)
        _write(folder / f"{number}.npz", datasets.load(source, cache / str(number)).training)
    _write(folder / "held-out.npz", datasets.load(Data(source="mnist", path=data), cache / "all").held_out)


def _write(path: Path, examples: Examples) -> None:
    np.savez(path, images=examples.images, labels=examples.labels)


def _print(entries: dict[str, Entry], out: Path | None) -> None:
    loads = [load for entry in entries.values() for run in entry.runs for load in run.load]
    if loads:
        print(f"Python {platform.python_version()}, load average {min(loads):.1f} to {max(loads):.1f}\n")
    print(table(entries, Floor.key))
    if out is not None:
        out.write_text(json.dumps(as_json(entries), indent=2) + "\n")


if __name__ == "__main__":
    main()
