"""Progress of long commands, on standard error: a bar on a terminal, and otherwise occasional lines or nothing."""

import contextlib
import sys
import time
from collections.abc import Iterator

import click
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Column

from appliance.common.text_sanitizing import escape_unprintable

LINE_INTERVAL_S = 60.0
"""The minimum time between two progress lines if standard error is not a terminal."""
_BAR_WIDTH = 20


class ProgressReporter:
    """Shows the progress of one command. Create it with ``show_progress``."""

    def __init__(self, bar: Progress | None, text: str, *, prints_lines: bool = False) -> None:
        self._bar = bar
        self._prints_lines = prints_lines
        self._printed_text = text
        self._printed_at = time.monotonic()

    def update(self, text: str, done: float = 0, total: float | None = None) -> None:
        """Set the text and the bar. Without ``total``, the bar only shows activity."""
        text = escape_unprintable(text)
        now = time.monotonic()
        if self._bar is not None:
            task = self._bar.tasks[0]
            # ``Progress.update`` can reset neither of these fields.
            task.total = total
            task.finished_time = None
            self._bar.update(task.id, description=text, completed=done)
            return
        if not self._prints_lines:
            return

        is_due = now >= self._printed_at + LINE_INTERVAL_S
        if is_due and text != self._printed_text:
            self._printed_text = text
            self._printed_at = now
            click.echo(text, err=True)

    @contextlib.contextmanager
    def hidden(self) -> Iterator[None]:
        """Erase the bar for a while, since it would overwrite a question."""
        if self._bar is not None:
            self._bar.stop()
        yield
        if self._bar is not None:
            self._bar.start()

    def log(self, line: str) -> None:
        """Print a line that stays, above the bar."""
        line = escape_unprintable(line)
        if self._bar is None:
            click.echo(line, err=True)
        else:
            self._bar.console.print(line, markup=False, emoji=False, soft_wrap=True)


@contextlib.contextmanager
def show_progress(text: str, *, prints_lines: bool = False) -> Iterator[ProgressReporter]:
    """Show a progress bar until the context ends, and then erase it. Print the command's results after that.

    Args:
        prints_lines: without a terminal, print the text now and then, instead of nothing.
    """
    console = Console(stderr=True, highlight=False)
    if not sys.stderr.isatty() or not console.is_interactive:
        yield ProgressReporter(bar=None, text=text, prints_lines=prints_lines)
        return

    description = TextColumn("{task.description}", markup=False, table_column=Column(no_wrap=True, ratio=1))
    with Progress(
        BarColumn(_BAR_WIDTH),
        TimeElapsedColumn(),
        description,
        console=console,
        transient=True,
        expand=True,
        redirect_stdout=False,
        refresh_per_second=4,
    ) as bar:
        bar.add_task(escape_unprintable(text), total=None)
        yield ProgressReporter(bar, text)
