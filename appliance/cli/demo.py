"""``p2pfl-node demo``: runs a local cluster and kills its leader in the middle of a round."""

import asyncio
import contextlib
import functools
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import click
from click.core import ParameterSource
from msgspec.structs import replace
from rich.console import Console

from appliance.cli.init import ImageSource, engine_option
from appliance.cli.shared.help_layout import Command
from appliance.cli.shared.options import program_command
from appliance.cluster.consensus.raftos_shim import require_raftos
from appliance.common.errors import OperatorError
from appliance.demo import paper_results
from appliance.demo.cluster import LocalCluster, exit_on_interrupt
from appliance.demo.display import ConsoleDisplay, table_one, table_two
from appliance.demo.interactive import run_interactive as stay_up
from appliance.demo.scenario import DemoScenario, demo_plan, with_paper_design
from appliance.node.membership.cluster_init import create_cluster
from appliance.protocol.settings import Consensus, EngineName

MIN_NODES = 3
LOG_LINES_ON_FAILURE = 8
PAPER_SUMMARY = """\
The design of Behera et al., as ansible/inventory.paper deploys it:
  consensus  raftos; a leader resigns after {period_h:g} hours, or when it is asked to
  exchange   sealed; updates are encrypted to the leader's RSA key and broadcast
  network    784, 128, 2096 and 10 units, trained with Adam
  data       {data}
"""


@click.command(
    cls=Command,
    examples={
        "See a cluster survive the loss of its leader": "p2pfl-node demo",
        "Run the paper's design": "p2pfl-node demo --paper",
        "See five hospitals fit a Cox model": "p2pfl-node demo --story survival",
    },
)
@click.option(
    "--story",
    type=click.Choice(["kill", "fraud", "survival"]),
    default="kill",
    show_default=True,
    help="The scenario to show. In kill, the leader fails. In fraud, five banks train a fraud detector. In "
    "survival, five hospitals fit a Cox model.",
)
@click.option("--stay", is_flag=True, help="Interactive mode: kill the leader from a browser. Stop with Ctrl-C.")
@click.option("--nodes", type=click.IntRange(min=MIN_NODES), default=5, show_default=True, help="The number of nodes.")
@click.option(
    "--rounds", type=click.IntRange(min=5), default=8, show_default=True, help="The minimum number of rounds."
)
@click.option("--data", type=ImageSource(), default="digits", show_default=True, help="The data to train on.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep the cluster and its logs in this new directory.")
@engine_option
@click.option("--paper", is_flag=True, help="Run the paper's design, with raftos and broadcast RSA-sealed updates.")
def demo(
    *,
    story: str,
    stay: bool,
    nodes: int,
    rounds: int,
    data: tuple[str, Path | None],
    keep: Path | None,
    engine: EngineName,
    paper: bool,
) -> None:
    """Start a local cluster, kill its leader (SIGKILL) in mid-round, and show that no work is lost.

    The nodes are real processes on loopback, with TLS, consensus and training. Exits with 0 only if every step
    succeeds.
    """
    if paper:
        _validate_paper_options(story, engine)
        engine = "raftos"
    if engine == "raftos":
        if story != "kill":
            raise click.UsageError("--engine applies only to --story kill")
        require_raftos()

    console = Console()
    _, mnist_path = data
    with _working_directory(keep) as folder, exit_on_interrupt():
        if story == "fraud":
            _run_fraud_demo(console, folder)
            return
        if story == "survival":
            _run_survival_demo(console, folder, is_kept=keep is not None)
            return

        plan = demo_plan(nodes, mnist_path, interactive=stay)
        plan = replace(plan, consensus=Consensus(engine=engine))
        if paper:
            plan = with_paper_design(plan)
            data_text = "MNIST" if mnist_path else "the bundled digits (for MNIST: --data mnist:PATH)"
            click.echo(PAPER_SUMMARY.format(period_h=plan.consensus.period_s / 3600, data=data_text))

        files = create_cluster(folder / "cluster", plan)
        with LocalCluster.running(files) as cluster:
            if stay:
                _run_interactive(console, cluster)
            else:
                _run_failover_demo(console, cluster, rounds, is_mnist=mnist_path is not None)

        if stay:
            closing_message = "All nodes have stopped."
        else:
            options = "--paper --stay" if paper else "--stay"
            closing_message = f"To kill the leader yourself, run:  {program_command()} demo {options}"
        console.print(f"\n{closing_message}", highlight=False, soft_wrap=True)


def _validate_paper_options(story: str, engine: EngineName) -> None:
    if story != "kill":
        raise click.UsageError("--paper applies only to --story kill")

    engine_source = click.get_current_context().get_parameter_source("engine")
    if engine != "raftos" and engine_source is ParameterSource.COMMANDLINE:
        raise click.UsageError("--paper uses the engine raftos; omit --engine")


def _run_fraud_demo(console: Console, folder: Path) -> None:
    from appliance.demo.fraud import payments, scenario  # noqa: PLC0415 - imports PyTorch (slow)

    echo = functools.partial(console.print, highlight=False, soft_wrap=True)
    echo("generating payment data for five banks")
    banks = scenario.write_datasets(folder / "payments", payments.SEEDS[0])
    lineage = scenario.train_federated(folder / "cluster", banks, echo)

    echo("training baselines: each bank alone, then on pooled data; this takes a minute or two")
    local_scores, pooled_score = scenario.train_baselines(folder / "payments", banks)

    final_metrics = lineage[-1].metrics
    federated_score = 0.0
    if final_metrics is not None and final_metrics.f1:
        federated_score = final_metrics.f1
    console.print()
    console.print(scenario.comparison_table(local_scores, federated_score, pooled_score))


def _run_survival_demo(console: Console, folder: Path, *, is_kept: bool) -> None:
    from appliance.cli.shared.result_files import write_result  # noqa: PLC0415 - the other stories need none of these
    from appliance.cli.shared.result_tables import print_tables  # noqa: PLC0415 - as above
    from appliance.demo.survival import patients, scenario  # noqa: PLC0415 - as above

    echo = functools.partial(console.print, highlight=False, markup=False)
    hospitals = [patients.generate_patients(number) for number in range(len(patients.HOSPITALS))]
    sizes = ", ".join(str(hospital.patients) for hospital in patients.HOSPITALS)
    echo(f"Five hospitals with invented cancer patients: {sizes}.")
    echo("Each runs a node. No row leaves a hospital; members see only totals of all five.\n")

    result = scenario.analyze_federated(folder, hospitals, echo)
    cox = result.tables["cox"]
    curves = result.tables["survival"]
    echo()
    print_tables({"cox": cox}, result.sites)
    echo("", *scenario.draw_curves(curves), sep="\n")

    echo("\nOnly a demo can pool the rows. For comparison, a separate computation on them:\n")
    echo(scenario.cox_comparison(cox, hospitals), "", scenario.survival_comparison(curves, hospitals))

    if is_kept:
        write_result(result, folder / "result")
    else:
        echo("To keep the tables and plots as files, add --keep FOLDER.")


def _run_interactive(console: Console, cluster: LocalCluster) -> None:
    """Run the interactive demo until Ctrl-C, which is the normal way to exit."""
    with contextlib.suppress(KeyboardInterrupt):
        echo = functools.partial(console.print, highlight=False, soft_wrap=True, markup=False)
        asyncio.run(stay_up(cluster, echo))


def _run_failover_demo(console: Console, cluster: LocalCluster, rounds: int, *, is_mnist: bool) -> None:
    started = time.monotonic()
    with ConsoleDisplay(console) as display:
        scenario = DemoScenario(cluster, rounds, display)
        display.log(f"Starting {len(cluster.nodes)} nodes. As in the paper, the leader reads all updates")
        try:
            scenario.run()
        except OperatorError:
            for node in cluster.nodes:
                console.print(f"--- last log lines of {node.name}", highlight=False)
                console.print(node.tail_log(LOG_LINES_ON_FAILURE), highlight=False, soft_wrap=True, markup=False)
            raise
        finally:
            scenario.close()

    round_ = scenario.table_round()
    if round_ is None:
        raise OperatorError("no round included updates from all nodes")

    by_round = {model.round: model for model in scenario.lineage}
    console.print()
    console.print(table_one(scenario.lineage[0], scenario.updates[round_], by_round[round_], is_mnist=is_mnist))
    console.print()
    console.print(table_two(scenario.timeline.rows()))

    trained_rounds = len(scenario.lineage) - 1  # without the initial model
    elapsed_s = time.monotonic() - started
    console.print(
        f"\n{trained_rounds} rounds in {elapsed_s:.0f} s. The leader was killed in round "
        f"{scenario.killed_in_round}. A new leader was elected after {scenario.election_s:.2f} s (the paper: "
        f"{paper_results.NEW_LEADER_S:.0f} s), and the round was committed after {scenario.recovery_s:.2f} s. No node "
        "repeated its training, and all nodes have the same models.",
        highlight=False,
    )


@contextlib.contextmanager
def _working_directory(keep: Path | None) -> Iterator[Path]:
    if keep is None:
        with tempfile.TemporaryDirectory(prefix="p2pfl-demo-", ignore_cleanup_errors=True) as folder:
            yield Path(folder)
    else:
        keep.mkdir(parents=True, exist_ok=True)
        yield keep
