"""``p2pfl-node experiment``: reproduces the paper's experiments on a local cluster."""

import os
import platform
from collections.abc import Callable
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

import click
from rich.console import Console

from appliance import __version__
from appliance.cli.init import ImageSource
from appliance.cli.shared.help_layout import Group
from appliance.demo.cluster import exit_on_interrupt
from appliance.demo.experiment import report
from appliance.demo.experiment.failover import failover
from appliance.demo.experiment.leader_rotation import rotation
from appliance.demo.experiment.learning_rate import learning_rate
from appliance.demo.experiment.result import Result
from appliance.demo.experiment.runner import ExperimentRunner, ProgressReporter
from appliance.demo.experiment.table_one import table_one
from appliance.demo.experiment.table_two import table_two
from appliance.protocol.settings import Data, SourceName

_Experiment = Callable[[ExperimentRunner], Result]

DEFAULT_DATA_NOTICE = "data: the embedded digits, not MNIST (for that: --data mnist:PATH)"

data_option = click.option("--data", type=ImageSource(), help="The data to train on.  [default: the embedded digits]")
out_option = click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("results"),
    show_default=True,
    help="Output directory for JSON, CSV, report and plots.",
)


@click.group(
    cls=Group,
    examples={"Measure ten failovers": "p2pfl-node experiment failover --kills 10 --out results"},
)
def experiment() -> None:
    """Reproduce the paper's experiments with real node processes on this machine.

    The output directory receives all measurements as JSON and CSV, a Markdown report, and PNG and SVG plots if
    matplotlib is installed.
    """


@experiment.command("table1", short_help="Table I: participant and global model metrics.")
@data_option
@click.option("--seeds", type=click.IntRange(1, 100), default=5, show_default=True, help="The number of random seeds.")
@out_option
def table1(*, data: tuple[str, Path | None] | None, seeds: int, out: Path) -> None:
    """Table I: loss and accuracy of each participant, and of the global model aggregated from them."""
    _run_experiment(data, out, lambda runner: table_one(runner, seeds))


@experiment.command("learning-rate", short_help="Figures 5 and 6: loss and accuracy against the learning rate.")
@data_option
@click.option("--rounds", type=click.IntRange(1, 100), default=3, show_default=True, help="Rounds per learning rate.")
@out_option
def sweep(*, data: tuple[str, Path | None] | None, rounds: int, out: Path) -> None:
    """Figures 5 and 6: loss and accuracy of the global model against Adam's learning rate, from 1e-5 to 1e-1."""
    _run_experiment(data, out, lambda runner: learning_rate(runner, rounds))


@experiment.command("table2", short_help="Table II: Raft role of each node, step by step.")
@data_option
@out_option
def table2(*, data: tuple[str, Path | None] | None, out: Path) -> None:
    """Table II: each node's role at startup, and after an election, a resignation and a re-election."""
    _run_experiment(data, out, table_two)


@experiment.command("failover", short_help="Measure leader failover time.")
@data_option
@click.option(
    "--kills", type=click.IntRange(1, 10_000), default=30, show_default=True, help="The number of leaders to kill."
)
@click.option("--seed", type=click.IntRange(min=0), default=0, show_default=True, help="The seed for the kill times.")
@out_option
def kills(*, data: tuple[str, Path | None] | None, kills: int, seed: int, out: Path) -> None:
    """Kill the leader repeatedly (SIGKILL); measure the time to a new leader and to the next committed model."""
    _run_experiment(data, out, lambda runner: failover(runner, kills, seed))


@experiment.command("rotation", short_help="Measure how often each node is elected leader.")
@data_option
@click.option("--periods", type=click.IntRange(1, 10_000), default=7, show_default=True, help="The number of periods.")
@out_option
def turns(*, data: tuple[str, Path | None] | None, periods: int, out: Path) -> None:
    """Count how often each node is elected, over leadership periods of seconds that each end in a resignation."""
    _run_experiment(data, out, lambda runner: rotation(runner, periods))


def _run_experiment(data: tuple[str, Path | None] | None, out: Path, run: _Experiment) -> None:
    """Run an experiment, write its result files and print a summary."""
    console = Console()
    report.create_output_dir(out)

    source, path = data or ("digits", None)
    absolute_path = path.absolute() if path else None
    source_name: SourceName = "mnist" if source == "mnist" else "digits"
    settings = Data(source=source_name, path=absolute_path)

    with exit_on_interrupt(), ProgressReporter(console) as reporter:
        if data is None:
            reporter.log(DEFAULT_DATA_NOTICE)
        with ExperimentRunner.temporary(settings, reporter) as runner:
            result = run(runner)

    files = report.write(result, out, _environment_info(), datetime.now(UTC))
    report.show(result, files, console)


def _environment_info() -> dict[str, str | int | float | None]:
    return {
        "version": __version__,
        "cores": os.cpu_count(),
        "load": round(os.getloadavg()[0], 1),
        "python": platform.python_version(),
        "torch": version("torch"),
    }
