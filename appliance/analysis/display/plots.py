"""Draws survival curves and forest plots with matplotlib, an optional dependency."""

import functools
import io
import textwrap
import warnings
from collections.abc import Callable, Iterable
from typing import Any

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from appliance.analysis.display.charts import Forest, Survival, Term
from appliance.analysis.display.tables import DisplayTable
from appliance.common.text_sanitizing import escape_unprintable

COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""The colour-blind-safe palette of Okabe and Ito."""
_DASHES = ("-", "--", "-.", ":")
_WIDTH = 5.5  # inches
_LINE_HEIGHT = 0.17  # inches
_DIGIT_WIDTH = 6.3  # points
_POINTS_PER_INCH = 72
_DPI = 300
_LABEL_WIDTH = 36
_MAX_LABEL_LINES = 3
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
    """Return a table's plot by file suffix, and whether the font had all characters of the plot."""
    return render_figure(functools.partial(_draw_table, shown=shown), suffixes)


def render_figure(draw: Callable[[Figure], None], suffixes: Iterable[str]) -> tuple[dict[str, bytes], bool]:
    """Like ``render``, for any drawing. An SVG file has its styles in itself, and its texts as text."""
    files = {}
    with rc_context(_STYLE), warnings.catch_warnings(record=True, action="always") as caught:
        figure = Figure()  # pyplot would keep global state
        draw(figure)

        for suffix in suffixes:
            content = io.BytesIO()
            figure.savefig(content, format=suffix[1:], dpi=_DPI, bbox_inches="tight", metadata=_UNDATED.get(suffix))
            files[suffix] = content.getvalue()

    lacks_glyphs = any("Glyph" in str(warning.message) for warning in caught)
    return files, not lacks_glyphs


def _draw_table(figure: Figure, shown: DisplayTable) -> None:
    if shown.survival:
        _draw_survival(figure, shown.survival)
    elif shown.forest:
        _draw_forest(figure, shown.forest)

    if shown.plot_title is None:
        lines = [shown.title, shown.facts, shown.caption]
    else:
        lines = [shown.plot_title]
    title = "\n".join(format_label(line, width=70) for line in lines if line)
    padding = 8 if shown.survival else 24
    figure.axes[0].set_title(title, loc="left", fontsize=9, pad=padding)


def format_label(text: str, width: int = _LABEL_WIDTH) -> str:
    return textwrap.fill(escape_unprintable(text), width, max_lines=_MAX_LABEL_LINES, placeholder="...")


def _draw_survival(figure: Figure, chart: Survival) -> None:
    figure.set_size_inches(_WIDTH, 3.2)
    axes = figure.add_axes((0, 0, 1, 1), xlim=(0, chart.end), ylim=(0, 1.02), ylabel="Survival probability")
    axes.set_xlabel(format_label(chart.time, width=70))
    axes.set_xticks([time for time, _ in chart.ticks], [label for _, label in chart.ticks])

    def below(text: str, time: float, line: float, shift: float = 0, **style: Any) -> None:
        """Write a text below the axes: ``line`` lines down, and ``shift`` points to the right of ``time``."""
        offset = (shift, -36 - _POINTS_PER_INCH * _LINE_HEIGHT * line)
        axes.annotate(text, (time, 0), offset, textcoords="offset points", va="top", annotation_clip=False, **style)

    line = float(axes.get_xlabel().count("\n"))
    below("Number at risk", time=0, line=line, shift=-24, ha="right", weight="bold")

    step: Any = None if chart.is_merged else "post"
    style: dict[str, Any] = {"marker": ".", "markersize": 4} if chart.is_merged else {"drawstyle": "steps-post"}

    handles = []
    labels = []
    for index, curve in enumerate(chart.curves):
        colour = COLOURS[index % len(COLOURS)]
        label = format_label(curve.group)
        if curve.points:
            times, survival, lower, upper = zip(*curve.points, strict=True)
            axes.fill_between(times, lower, upper, step=step, color=colour, alpha=0.18, linewidth=0)
            dashes = _DASHES[index % len(_DASHES)]
            handles += axes.plot(times, survival, linestyle=dashes, color=colour, lw=1.3, **style)
            labels.append(label)

        below(label, time=0, line=line + 1, shift=-24, ha="right", color=colour)
        for (time, _), count in zip(chart.ticks, curve.at_risk, strict=True):
            below(format_label(count), time=time, line=line + 1, ha="center")
        line += 1 + label.count("\n")
    below(chart.note, time=0, line=line + 1.3, shift=-24, fontsize=7)

    title = "shaded: 95 % interval"
    if chart.test:
        title = f"{chart.test}\n{title}"
    position: dict[str, Any] = {"loc": "upper left", "bbox_to_anchor": (1.01, 1)}
    if _legend_fits_inside(chart, labels):
        position = {"loc": "lower left"}
    axes.legend(handles, labels, title=title, alignment="left", frameon=False, **position)


def _legend_fits_inside(chart: Survival, labels: list[str]) -> bool:
    """Return whether the legend is small, and no curve's interval reaches into the lower left corner."""
    if len(labels) > 3 or any("\n" in label for label in labels):
        return False

    for curve in chart.curves:
        for time, _survival, lower, _upper in curve.points:
            if time < 0.6 * chart.end and lower <= 0.35:
                return False
    return True


def _draw_forest(figure: Figure, forest: Forest) -> None:
    labels = [format_label(term.name) for term in forest.terms]
    extra_lines = max(label.count("\n") for label in labels)
    row_height = _LINE_HEIGHT * (1.6 + 0.8 * extra_lines)
    figure.set_size_inches(0.65 * _WIDTH, row_height * (len(labels) + 0.2))

    axes = figure.add_axes((0, 0, 1, 1), xlim=(forest.low, forest.high), ylim=(len(labels) - 0.4, -0.6))
    axis_title = forest.measure.capitalize()
    if forest.subject:
        axis_title += f" of {format_label(forest.subject, width=200)}"
    if forest.is_log:
        axis_title += " (log scale)"
    axes.set_xlabel(axis_title)
    axes.set_xticks([value for value, _ in forest.ticks], [label for _, label in forest.ticks])
    axes.set_yticks(range(len(labels)), labels)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.axvline(0, color="#555555", linestyle="--", linewidth=0.8)

    heading = f"{forest.measure.capitalize()} (95 % interval)"
    longest_count = max(len(term.rows) for term in forest.terms)
    longest_estimate = max(len(term.text) for term in forest.terms)

    # The columns' distances from the axes, in points.
    rows_offset = 0.0
    if longest_count:
        rows_offset = 12 + _DIGIT_WIDTH * max(longest_count, len("Rows"))
    text_offset = rows_offset + 10
    p_offset = rows_offset + 50 + 5.2 * max(len(heading), longest_estimate)

    def beside(row: float, count: str, text: str, p: str, rise: float = 0, **style: Any) -> None:
        """Write a count, an estimate and its p-value to the right of the axes, ``rise`` points above a row."""
        style |= {"xycoords": ("axes fraction", "data"), "textcoords": "offset points", "annotation_clip": False}
        axes.annotate(count, (1, row), (rows_offset, rise), va="center", ha="right", **style)
        axes.annotate(text, (1, row), (text_offset, rise), va="center", **style)
        axes.annotate(p, (1, row), (p_offset, rise), va="center", ha="right", **style)

    note = "\n".join(format_label(line, width=100) for line in forest.note.splitlines())
    axes.annotate(note, (0, 0), (0, -36), xycoords="axes fraction", textcoords="offset points", va="top", fontsize=7)
    count_heading = "Rows" if longest_count else ""
    beside(row=-0.6, count=count_heading, text=heading, p="p", rise=7, weight="bold")

    for row, (term, tick_label) in enumerate(zip(forest.terms, axes.get_yticklabels(), strict=True)):
        weight = "bold" if term.is_overall else "normal"
        tick_label.set_fontweight(weight)
        beside(row, term.rows, term.text, term.p, weight=weight)
        _draw_estimate(axes, forest, term, row)


def _draw_estimate(axes: Axes, forest: Forest, term: Term, row: int) -> None:
    """Draw a square with its interval, or for the overall estimate, the customary diamond."""
    if term.estimate is None or term.lower is None or term.upper is None:
        return

    if term.is_overall:
        corners = [term.lower, term.estimate, term.upper, term.estimate]
        axes.fill(corners, [row, row - 0.3, row, row + 0.3], color="black", linewidth=0.5)
    else:
        axes.plot([term.lower, term.upper], [row, row], color=COLOURS[0], linewidth=1.3)
        axes.plot(term.estimate, row, "s", color=COLOURS[0], markersize=4)

    if term.lower < forest.low:
        axes.plot(forest.low, row, "<", color=COLOURS[0], markersize=5, clip_on=False)
    if term.upper > forest.high:
        axes.plot(forest.high, row, ">", color=COLOURS[0], markersize=5, clip_on=False)
