"""Demo output: a live table on a terminal, plain lines otherwise."""

import time
from typing import Self

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.live import Live
from rich.padding import Padding
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from appliance.common.ids import NodeName
from appliance.demo import paper_results
from appliance.demo.role_timeline import ROLE_LETTERS, TimelineRow
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import Status, UpdateView

_ROLE_STYLES = {"leader": "bold green", "follower": "", "candidate": "yellow", "dead": "red"}


class ConsoleDisplay:
    """Context manager that renders the demo on a console."""

    def __init__(self, console: Console) -> None:
        """Use colours and a live table only if ``console`` is a terminal."""
        self._console = console
        self._started = time.monotonic()
        self._live: Live | None = None
        if console.is_terminal:
            self._live = Live(console=console, auto_refresh=False, transient=True)

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def log(self, text: str, *, important: bool = False) -> None:
        """Print an event with the elapsed time."""
        elapsed_s = time.monotonic() - self._started
        line = f"{elapsed_s:6.1f} s  {text}"
        self._console.print(line, style="bold" if important else None, highlight=False, soft_wrap=True)

    def show_statuses(self, states: dict[NodeName, Status | None]) -> None:
        """Redraw the table of nodes."""
        if self._live is None:
            return

        table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
        for heading in ("node", "role", "term", "round", "accuracy", "training", "peers"):
            table.add_column(heading, no_wrap=True)
        for name, state in states.items():
            table.add_row(*_node_cells(name, state))
        self._live.update(Padding(table, (1, 0, 0, 2)), refresh=True)


def _node_cells(name: NodeName, state: Status | None) -> tuple[Text | ProgressBar, ...]:
    if state is None:
        empty_cells = [Text("")] * 5
        return (Text(name, style="red"), Text("no response", style="red"), *empty_cells)

    evaluated = state.judged
    accuracy = "" if evaluated is None else f"{evaluated.metrics.accuracy:.2%}"
    training: Text | ProgressBar = Text("")
    if state.progress is not None:
        training = ProgressBar(total=1.0, completed=state.progress, width=14, complete_style="green")
    peers_up = list(state.peers.values()).count("up")
    return (
        Text(name, style="bold"),
        Text(state.role, style=_ROLE_STYLES[state.role]),
        Text(str(state.term)),
        Text(str(state.study_round or "")),
        Text(accuracy),
        training,
        Text(f"{peers_up}/{len(state.peers)} up"),
    )


def table_one(
    start: LineageEntry, updates: dict[NodeName, UpdateView], aggregated: LineageEntry, *, is_mnist: bool
) -> Table:
    """Build Table I of Behera et al. for one round: the metrics of each update, and of the aggregated global model."""
    table = Table(box=SIMPLE_HEAD, title=f"Table I: round {aggregated.study_round}", title_justify="left")
    table.add_column("model")
    for heading in ("samples", "accuracy", "loss", "paper (MNIST)"):
        table.add_column(heading, justify="right")

    table.add_row(
        "initial global model",
        "",
        f"{start.accuracy:.2%}",
        f"{start.loss:.4f}",
        f"{paper_results.INITIAL_ACCURACY:.2%}",
    )
    for name, update in sorted(updates.items()):
        table.add_row(name, str(update.samples), f"{update.accuracy:.2%}", f"{update.loss:.4f}", "")

    mean_accuracy = sum(update.accuracy for update in updates.values()) / len(updates)
    mean_loss = sum(update.loss for update in updates.values()) / len(updates)
    table.add_row(
        "participants, mean", "", f"{mean_accuracy:.2%}", f"{mean_loss:.4f}", f"{paper_results.PARTICIPANTS_MEAN:.2%}"
    )
    table.add_row(
        f"global, version {aggregated.version}",
        str(aggregated.samples),
        f"{aggregated.accuracy:.2%}",
        f"{aggregated.loss:.4f}",
        f"{paper_results.AGGREGATED_ACCURACY:.2%}",
        style="bold",
    )

    if not is_mnist:
        table.caption = "Bundled digits, not MNIST: compare the trend, not the values."
        table.caption_justify = "left"
    return table


def table_two(rows: list[TimelineRow]) -> Table:
    """Build Table II of Behera et al.: each node's role after each event: follower (F), candidate (C) or leader (L)."""
    table = Table(box=SIMPLE_HEAD, title="Table II: F follower, C candidate, L leader, - dead", title_justify="left")
    table.add_column("time", justify="right")
    table.add_column("event")
    table.add_column("term", justify="right")
    for name in rows[0].states:
        table.add_column(name, justify="center")

    previous_leaders: set[NodeName] = set()
    for row in rows:
        leaders = {name for name, letter in row.states.items() if letter == ROLE_LETTERS["leader"]}
        new_leaders = leaders - previous_leaders
        previous_leaders = leaders

        cells = _role_cells(row, current_leaders=new_leaders or leaders)
        table.add_row(f"{row.after_s:.1f} s", row.event, str(row.term), *cells)
    return table


def _role_cells(row: TimelineRow, current_leaders: set[NodeName]) -> list[Text]:
    cells = []
    for name, letter in row.states.items():
        if name in current_leaders:
            cells.append(Text(letter, style="bold green"))
        elif letter == ROLE_LETTERS["leader"]:
            # Show a stale leader, which has not yet seen its successor's term, as a follower.
            cells.append(Text(ROLE_LETTERS["follower"]))
        else:
            cells.append(Text(letter))
    return cells
