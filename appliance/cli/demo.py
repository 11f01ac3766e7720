"""``p2pfl-node demo``: runs a local cluster and kills its leader in the middle of a round."""

import asyncio
import contextlib
import functools
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import click
from rich.console import Console

from appliance.cli.init import ImageSource
from appliance.cli.options import program
from appliance.common.errors import OperatorError
from appliance.config.cluster_init import create_cluster
from appliance.local import paper_results
from appliance.local.cluster import LocalCluster, interruptible
from appliance.local.demo.display import ConsoleDisplay, table_one, table_two
from appliance.local.demo.interactive import stay as stay_up
from appliance.local.demo.scenario import Story, plan

SMALLEST = 3
LOG_LINES_ON_FAILURE = 8


@click.command(short_help="Demonstrate leader failover on a local cluster.")
@click.option(
    "--story",
    type=click.Choice(["kill", "fraud"]),
    default="kill",
    show_default=True,
    help="Scenario. kill: leader failover. fraud: five banks train a fraud detector together.",
)
@click.option("--stay", is_flag=True, help="Interactive mode: kill the leader from a browser. Stop with Ctrl-C.")
@click.option("--nodes", type=click.IntRange(min=SMALLEST), default=5, show_default=True, help="Number of nodes.")
@click.option("--rounds", type=click.IntRange(min=5), default=8, show_default=True, help="Minimum number of rounds.")
@click.option("--data", type=ImageSource(), default="digits", show_default=True, help="Data source.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep the cluster and its logs in this new directory.")
def demo(*, story: str, stay: bool, nodes: int, rounds: int, data: tuple[str, Path | None], keep: Path | None) -> None:
    """Start a local cluster, kill its leader (SIGKILL) in mid-round, and show that no work is lost.

    The nodes are real processes on loopback, with TLS, consensus and training. Exits with 0 only if every step
    succeeds.
    """
    console = Console()
    mnist = data[1]
    if story == "fraud":
        with _folder(keep) as folder, interruptible():
            _find_fraud(console, folder)
        return
    with _folder(keep) as folder, interruptible():
        files = create_cluster(folder / "cluster", plan(nodes, mnist, stays=stay))
        with LocalCluster.running(files) as cluster:
            if stay:
                _invite(console, cluster)
            else:
                _perform(console, cluster, rounds, is_mnist=mnist is not None)
        last = "All nodes have stopped." if stay else f"To kill the leader yourself, run:  {program()} demo --stay"
        console.print(f"\n{last}", highlight=False, soft_wrap=True)


def _find_fraud(console: Console, folder: Path) -> None:
    from appliance.local.fraud import payments, scenario  # noqa: PLC0415 - imports PyTorch (slow)

    def say(text: str) -> None:
        console.print(text, highlight=False, soft_wrap=True)

    say("generating payment data for five banks")
    banks = scenario.write_files(folder / "payments", payments.SEEDS[0])
    lineage = scenario.learn_together(folder / "cluster", banks, say)
    say("training baselines: each bank alone, then on pooled data; this takes a minute or two")
    alone, pooled = scenario.compare(folder / "payments", banks)
    last = lineage[-1].metrics
    console.print()
    console.print(scenario.table(alone, 0.0 if last is None else last.f1 or 0.0, pooled))


def _invite(console: Console, cluster: LocalCluster) -> None:
    """Run the interactive demo until Ctrl-C, which is the normal way to exit."""
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(stay_up(cluster, functools.partial(console.print, highlight=False, soft_wrap=True, markup=False)))


def _perform(console: Console, cluster: LocalCluster, rounds: int, *, is_mnist: bool) -> None:
    started = time.monotonic()
    with ConsoleDisplay(console) as display:
        story = Story(cluster, rounds, display)
        display.say(f"Starting {len(cluster.nodes)} nodes. As in the paper, the leader reads all updates")
        try:
            story.perform()
        except OperatorError:
            for node in cluster.nodes:
                console.print(f"--- last log lines of {node.name}", highlight=False)
                console.print(node.last_lines(LOG_LINES_ON_FAILURE), highlight=False, soft_wrap=True, markup=False)
            raise
        finally:
            story.close()
    round_ = story.table_round()
    if round_ is None:
        raise OperatorError("no round included updates from all nodes")
    by_round = {model.round: model for model in story.lineage}
    console.print()
    console.print(table_one(story.lineage[0], story.updates[round_], by_round[round_], is_mnist=is_mnist))
    console.print()
    console.print(table_two(story.timeline.rows()))
    console.print(
        f"\n{len(story.lineage) - 1} rounds in {time.monotonic() - started:.0f} s. The leader was killed in round "
        f"{story.killed_in_round}. A new leader was elected after {story.election_s:.2f} s (the paper: "
        f"{paper_results.NEW_LEADER_S:.0f} s), and the round was committed after {story.recovery_s:.2f} s. No node "
        "repeated its training, and all nodes have the same models.",
        highlight=False,
    )


@contextlib.contextmanager
def _folder(keep: Path | None) -> Iterator[Path]:
    if keep is None:
        with tempfile.TemporaryDirectory(prefix="p2pfl-demo-", ignore_cleanup_errors=True) as folder:
            yield Path(folder)
    else:
        keep.mkdir(parents=True, exist_ok=True)
        yield keep
