"""Renders figures as PNG and SVG files. This is the only module that uses matplotlib, an optional dependency."""

import importlib.util
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING, Any

from appliance.demo.experiment.result import Chart, Figure, GanttChart, Histogram

if TYPE_CHECKING:
    from matplotlib.axes import Axes

COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00")
"""The colour-blind-safe palette of Okabe and Ito."""
MARKERS = "osD^v"
GREY = "#555555"
STYLE: dict[Any, Any] = {"axes.axisbelow": True, "font.size": 10, "axes.spines.top": False, "axes.spines.right": False}
WIDTH = 7.5
HEIGHT = 4.5
DPI = 150
_BAR_HEIGHT = 0.7


def is_available() -> bool:
    """Return whether matplotlib is installed."""
    return importlib.util.find_spec("matplotlib") is not None


def draw_all(figures: Sequence[Figure], directory: Path) -> list[Path]:
    """Write each figure to a PNG and an SVG file named after it. Raises OSError."""
    files = []
    for figure in figures:
        files += _draw(figure, directory)
    return files


def _draw(figure: Figure, directory: Path) -> list[Path]:
    # Avoid pyplot, which keeps global state.
    from matplotlib import rc_context  # noqa: PLC0415 - optional dependency
    from matplotlib.figure import Figure as Canvas  # noqa: PLC0415 - optional dependency

    panels = len(figure.series) if isinstance(figure, Histogram) else 1
    with rc_context({**STYLE, "svg.hashsalt": figure.name}):
        canvas = Canvas(figsize=(WIDTH, HEIGHT), layout="constrained")
        canvas.suptitle(figure.title)
        grid = canvas.subplots(nrows=panels, ncols=1, sharex=False, squeeze=False)
        axes = list(grid[:, 0])

        match figure:
            case Chart():
                _draw_chart(figure, axes[0])
            case Histogram():
                _draw_histogram(figure, axes)
            case GanttChart():
                _draw_spans(figure, axes[0])

        png_file = directory / f"{figure.name}.png"
        svg_file = directory / f"{figure.name}.svg"
        canvas.savefig(png_file, dpi=DPI)
        canvas.savefig(svg_file, metadata={"Date": None})
    return [png_file, svg_file]


def _draw_chart(chart: Chart, axes: "Axes") -> None:
    for line, colour, marker in zip(chart.lines, cycle(COLOURS), cycle(MARKERS), strict=False):
        values = [float("nan") if value is None else value for value in line.y]
        style = "-" if line.joined else ""
        axes.plot(line.x, values, linestyle=style, marker=marker, color=colour, label=line.label, markersize=5)
    for (label, value), dashes in zip(chart.references.items(), (":", "--", "-."), strict=False):
        axes.axhline(value, color=GREY, linestyle=dashes, linewidth=1, label=label)

    if chart.log_x:
        axes.set_xscale("log")
    else:
        ticks: set[float] = set()
        for line in chart.lines:
            ticks.update(line.x)
        axes.set_xticks(sorted(ticks))
        axes.margins(x=0.1)
    if chart.log_y:
        axes.set_yscale("log")

    axes.set_xlabel(chart.x_label)
    axes.set_ylabel(chart.y_label)
    axes.grid(visible=True, alpha=0.3)
    axes.legend(fontsize=8, loc="center left", bbox_to_anchor=(1.0, 0.5), frameon=False)


def _draw_histogram(histogram: Histogram, panels: "Sequence[Axes]") -> None:
    from matplotlib.ticker import MaxNLocator  # noqa: PLC0415 - optional dependency

    for series, axes, colour in zip(histogram.series, panels, COLOURS, strict=False):
        first_edge = int(min(series.values) / series.step)
        last_edge = int(max(series.values) / series.step) + 1
        edges = [index * series.step for index in range(first_edge, last_edge + 1)]
        axes.hist(series.values, bins=edges, color=colour, edgecolor="white", linewidth=0.5)

        axes.set_title(series.label, fontsize=10, loc="left")
        axes.set_ylabel(histogram.y_label)
        axes.yaxis.set_major_locator(MaxNLocator(integer=True))
        axes.grid(visible=True, axis="y", alpha=0.3)
    panels[-1].set_xlabel(histogram.x_label)


def _draw_spans(chart: GanttChart, axes: "Axes") -> None:
    for index, row in enumerate(chart.rows):
        bars = [(span.begin, span.end - span.begin) for span in chart.spans if span.row == row]
        bottom = index - _BAR_HEIGHT / 2
        colour = COLOURS[index % len(COLOURS)]
        axes.broken_barh(bars, (bottom, _BAR_HEIGHT), color=colour, edgecolor="white")

    axes.set_yticks(range(len(chart.rows)), labels=list(chart.rows))
    axes.invert_yaxis()
    axes.set_xlabel(chart.x_label)
    axes.grid(visible=True, axis="x", alpha=0.3)
