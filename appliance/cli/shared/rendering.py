"""Rich output. Tables wrap to the terminal width; when output is piped, each row stays on one line."""

import sys
from collections.abc import Iterable

from rich.box import SIMPLE_HEAD
from rich.console import Console, ConsoleOptions, JustifyMethod, RenderableType
from rich.segment import Segment
from rich.table import Column, Table
from rich.text import Text

from appliance.common.text_sanitizing import escape_lines

_UNLIMITED_WIDTH = 1_000_000


class _SanitizingConsole(Console):
    """A console that escapes control characters, because text may come from another site or from a file."""

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        if isinstance(renderable, Text):
            sanitized = escape_lines(renderable.plain)
            if sanitized != renderable.plain:
                renderable = Text(sanitized, renderable.style, overflow=renderable.overflow, end=renderable.end)
        return super().render(renderable, options)


def console() -> Console:
    """Return the console for standard output."""
    width = None if sys.stdout.isatty() else _UNLIMITED_WIDTH
    return _SanitizingConsole(highlight=False, width=width)


def table(*headings: str, right: tuple[str, ...] = ()) -> Table:
    """Return an empty table. ``right`` lists the headings of the right-aligned columns."""
    result = Table(box=SIMPLE_HEAD, padding=(0, 2, 0, 0), header_style="dim", show_edge=False)
    for heading in headings:
        justify: JustifyMethod = "right" if heading in right else "left"
        result.add_column(heading, justify=justify, overflow="fold")
    return result


def details_grid() -> Table:
    """Return an empty grid for rows of a heading and a text."""
    return Table.grid(Column(style="dim", no_wrap=True), Column(overflow="fold"), padding=(0, 2))
