"""``p2pfl-node demo``: five real nodes on this machine, and a leader killed in mid-round."""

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


@click.command(short_help="Kill the leader of a real cluster, and lose nothing.")
@click.option(
    "--story",
    type=click.Choice(["kill", "fraud"]),
    default="kill",
    show_default=True,
    help="What happens: a leader is killed; or five banks learn to find fraud that none of them knows whole.",
)
@click.option("--stay", is_flag=True, help="Kill the leader yourself, in a browser. Ends with Ctrl-C.")
@click.option("--nodes", type=click.IntRange(min=SMALLEST), default=5, show_default=True, help="How many nodes.")
@click.option("--rounds", type=click.IntRange(min=5), default=8, show_default=True, help="How many rounds, at least.")
@click.option("--data", type=ImageSource(), default="digits", show_default=True, help="Where the nodes' data is from.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep the cluster and its logs in this new folder.")
def demo(*, story: str, stay: bool, nodes: int, rounds: int, data: tuple[str, Path | None], keep: Path | None) -> None:
    """Start a cluster here, kill its leader with -9 in mid-round, and show that nothing is lost.

    Real processes on loopback, with real TLS, consensus and training. Exit 0 only if all of it happened.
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
        last = "All nodes are ended." if stay else f"Now kill the leader yourself:  {program()} demo --stay"
        console.print(f"\n{last}", highlight=False, soft_wrap=True)


def _find_fraud(console: Console, folder: Path) -> None:
    from appliance.local.fraud import payments  # noqa: PLC0415 - loads PyTorch, which not all stories need
    from appliance.local.fraud import scenario as story  # noqa: PLC0415 - loads PyTorch, which not all stories need

    def say(text: str) -> None:
        console.print(text, highlight=False, soft_wrap=True)

    say("making the payments of five banks")
    banks = story.write_files(folder / "payments", payments.SEEDS[0])
    lineage = story.learn_together(folder / "cluster", banks, say)
    say("for comparison: each bank alone, then all payments in one place; this takes a minute or two")
    alone, pooled = story.compare(folder / "payments", banks)
    last = lineage[-1].metrics
    console.print()
    console.print(story.table(alone, 0.0 if last is None else last.f1 or 0.0, pooled))


def _invite(console: Console, cluster: LocalCluster) -> None:
    """Run the cluster for visitors until Ctrl-C, which is the normal end, not a failure."""
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(stay_up(cluster, functools.partial(console.print, highlight=False, soft_wrap=True, markup=False)))


def _perform(console: Console, cluster: LocalCluster, rounds: int, *, is_mnist: bool) -> None:
    started = time.monotonic()
    with ConsoleDisplay(console) as display:
        story = Story(cluster, rounds, display)
        display.say(f"{len(cluster.nodes)} nodes start. As in the paper, the leader reads all updates")
        try:
            story.perform()
        except OperatorError:
            for node in cluster.nodes:
                console.print(f"--- the last lines of {node.name}", highlight=False)
                console.print(node.last_lines(LOG_LINES_ON_FAILURE), highlight=False, soft_wrap=True, markup=False)
            raise
        finally:
            story.close()
    round_ = story.table_round()
    if round_ is None:
        raise OperatorError("no round was seen with every node's update in it")
    by_round = {model.round: model for model in story.lineage}
    console.print()
    console.print(table_one(story.lineage[0], story.updates[round_], by_round[round_], is_mnist=is_mnist))
    console.print()
    console.print(table_two(story.timeline.rows()))
    console.print(
        f"\n{len(story.lineage) - 1} rounds in {time.monotonic() - started:.0f} s. The leader was killed in round "
        f"{story.killed_in_round}. Another one led after {story.election_s:.2f} s (the paper: "
        f"{paper_results.NEW_LEADER_S:.0f} s), and the round was committed after {story.recovery_s:.2f} s. Nobody trained "
        "twice, and all nodes have the same models.",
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
