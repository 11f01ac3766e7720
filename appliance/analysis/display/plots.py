"""Draws survival curves and forest plots with matplotlib, an optional dependency."""

import io
import textwrap
import warnings
from collections.abc import Iterable
from typing import Any

from matplotlib import rc_context
from matplotlib.figure import Figure

from appliance.analysis.display.charts import Forest, Survival
from appliance.analysis.display.tables import DisplayTable
from appliance.common.text_sanitizing import escape_unprintable

_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""The colour-blind-safe palette of Okabe and Ito."""
_DASHES = ("-", "--", "-.", ":")
_WIDTH, _LINE_HEIGHT, _DPI = 5.5, 0.17, 300
_LABEL_WIDTH, _MAX_LABEL_LINES = 36, 3
_STYLE: dict[Any, Any] = {
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "text.parse_math": False,
    "text.usetex": False,
    "axes.formatter.use_mathtext": False,
    "pdf.fonttype": 42,  # journals reject Type 3 fonts
    "svg.fonttype": "none",
    "svg.hashsalt": "result",
}
_UNDATED: dict[str, Any] = {".pdf": {"CreationDate": None}, ".svg": {"Date": None}}


def render(shown: DisplayTable, suffixes: Iterable[str]) -> tuple[dict[str, bytes], bool]:
    """Return a table's plot in each format, and whether the font had all of its characters."""
    files = {}
    with rc_context(_STYLE), warnings.catch_warnings(record=True, action="always") as caught:
        figure = Figure()  # pyplot would keep global state
        if shown.survival:
            _draw_survival(figure, shown.survival)
        elif shown.forest:
            _draw_forest(figure, shown.forest)
        lines = (shown.title, shown.facts, shown.caption) if shown.plot_title is None else (shown.plot_title,)
        title = "\n".join(_label(line, 70) for line in lines if line)
        figure.axes[0].set_title(title, loc="left", fontsize=9, pad=8 if shown.survival else 24)
        for suffix in suffixes:
            content = io.BytesIO()
            figure.savefig(content, format=suffix[1:], dpi=_DPI, bbox_inches="tight", metadata=_UNDATED.get(suffix))
            files[suffix] = content.getvalue()
    return files, not any("Glyph" in str(each.message) for each in caught)


def _label(text: str, width: int = _LABEL_WIDTH) -> str:
    return textwrap.fill(escape_unprintable(text), width, max_lines=_MAX_LABEL_LINES, placeholder="...")


def _draw_survival(figure: Figure, chart: Survival) -> None:
    figure.set_size_inches(_WIDTH, 3.2)
    axes = figure.add_axes((0, 0, 1, 1), xlim=(0, chart.end), ylim=(0, 1.02), ylabel="Survival probability")
    axes.set_xlabel(_label(chart.time, 70))
    axes.set_xticks([time for time, _ in chart.ticks], [label for _, label in chart.ticks])

    def below(text: str, time: float, line: float, shift: float = 0, **style: Any) -> None:
        offset = (shift, -36 - 72 * _LINE_HEIGHT * line)
        axes.annotate(text, (time, 0), offset, textcoords="offset points", va="top", annotation_clip=False, **style)

    line = float(axes.get_xlabel().count("\n"))
    below("Number at risk", 0, line, -24, ha="right", weight="bold")
    handles, labels = [], []
    for index, curve in enumerate(chart.curves):
        colour, label = _COLOURS[index % len(_COLOURS)], _label(curve.group)
        if curve.points:
            times, survival, lower, upper = zip(*curve.points, strict=True)
            axes.fill_between(times, lower, upper, step="post", color=colour, alpha=0.18, linewidth=0)
            handles += axes.step(times, survival, _DASHES[index % len(_DASHES)], where="post", color=colour, lw=1.3)
            labels.append(label)
        below(label, 0, line + 1, -24, ha="right", color=colour)
        for (time, _), count in zip(chart.ticks, curve.at_risk, strict=True):
            below(_label(count), time, line + 1, ha="center")
        line += 1 + label.count("\n")
    below(chart.note, 0, line + 1.3, -24, fontsize=7)
    lowest = min(
        (point[2] for curve in chart.curves for point in curve.points if point[0] < 0.6 * chart.end), default=1
    )
    is_inside = lowest > 0.35 and len(labels) <= 3 and "\n" not in "".join(labels)
    place: dict[str, Any] = {"loc": "lower left"} if is_inside else {"loc": "upper left", "bbox_to_anchor": (1.01, 1)}
    title = "\n".join(filter(None, (chart.test, "shaded: 95 % interval")))
    axes.legend(handles, labels, title=title, alignment="left", frameon=False, **place)


def _draw_forest(figure: Figure, forest: Forest) -> None:
    labels = [_label(term.name) for term in forest.terms]
    row_height = _LINE_HEIGHT * (1.6 + 0.8 * max(label.count("\n") for label in labels))
    figure.set_size_inches(0.65 * _WIDTH, row_height * (len(labels) + 0.2))
    axes = figure.add_axes((0, 0, 1, 1), xlim=(forest.low, forest.high), ylim=(len(labels) - 0.4, -0.6))
    axes.set_xlabel(forest.measure.capitalize() + " (log scale)" * forest.is_log)
    axes.set_xticks([value for value, _ in forest.ticks], [label for _, label in forest.ticks])
    axes.set_yticks(range(len(labels)), labels)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.axvline(0, color="#555555", linestyle="--", linewidth=0.8)
    heading = f"{forest.measure.capitalize()} (95 % interval)"
    p_offset = 50 + 5.2 * max(len(heading), *(len(term.text) for term in forest.terms))

    def beside(row: float, text: str, p: str, rise: float = 0, **style: Any) -> None:
        style |= {"xycoords": ("axes fraction", "data"), "textcoords": "offset points", "annotation_clip": False}
        axes.annotate(text, (1, row), (10, rise), va="center", **style)
        axes.annotate(p, (1, row), (p_offset, rise), va="center", ha="right", **style)

    note = "\n".join(_label(line, 100) for line in forest.note.splitlines())
    axes.annotate(note, (0, 0), (0, -36), xycoords="axes fraction", textcoords="offset points", va="top", fontsize=7)
    beside(-0.6, heading, "p", 7, weight="bold")
    for row, term in enumerate(forest.terms):
        axes.plot([term.lower, term.upper], [row, row], color=_COLOURS[0], linewidth=1.3)
        axes.plot(term.estimate, row, "s", color=_COLOURS[0], markersize=4)
        for edge, marker, is_beyond in (
            (forest.low, "<", term.lower < forest.low),
            (forest.high, ">", term.upper > forest.high),
        ):
            if is_beyond:
                axes.plot(edge, row, marker, color=_COLOURS[0], markersize=5, clip_on=False)
        beside(row, term.text, term.p)
