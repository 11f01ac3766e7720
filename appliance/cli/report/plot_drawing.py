"""Draws a model's learning curves, ROC curve and calibration with matplotlib, an optional dependency."""

import math
from collections.abc import Sequence
from itertools import groupby
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator
from msgspec import UNSET

from appliance.analysis.display.plots import COLOURS, format_label
from appliance.cli.report import plot_content
from appliance.cli.report.model_result import ModelResult
from appliance.cli.report.plot_content import Curve
from appliance.cli.report.snapshot import OTHER_VERSIONS_NOTE
from appliance.node.summary.estimates import OBSERVED_EXPECTED
from appliance.protocol.model_metadata import ROC_SCALE, ROC_STEPS
from appliance.sdk.views.summary import Estimate, Performance

_MAX_COLUMNS = 3
_PANEL_WIDTH = 2.4  # inches
_CURVE_HEIGHT = 1.9  # inches
_ROC_SIZE = 3.8  # inches
_CHARACTERS_PER_INCH = 15
_MAX_DOTS = 40
_MAX_LINEAR_RATIO = 100
"""A curve whose values span more than this factor gets a logarithmic scale."""
_REFERENCE: dict[str, Any] = {"color": "#555555", "linestyle": "--", "linewidth": 0.8}


def _add_panels(figure: Figure, count: int, width: float, height: float) -> list[Axes]:
    columns = min(count, _MAX_COLUMNS)
    rows = math.ceil(count / columns)
    figure.set_size_inches(width * columns, height * rows)
    figure.set_layout_engine("constrained")
    return [figure.add_subplot(rows, columns, number) for number in range(1, count + 1)]


def _add_captions(figure: Figure, title: str, notes: Sequence[str]) -> None:
    """Write a title above the panels, and notes below them. The saved figure grows to include both."""
    width = int(_CHARACTERS_PER_INCH * max(figure.get_figwidth(), _ROC_SIZE))
    figure.text(0.01, 1.01, format_label(title, width=width), va="bottom", weight="bold")

    lines = [format_label(note, width=width + width // 4) for note in notes]
    figure.text(0.01, -0.01, "\n".join(lines), va="top", fontsize=7)


def _format_estimate(label: str, estimate: Estimate) -> str:
    if estimate.interval_text:
        return f"{label} {estimate.text} ({estimate.interval_text})"
    return f"{label} {estimate.text}"


def draw_curves(figure: Figure, result: ModelResult, curves: Sequence[Curve]) -> None:
    rollbacks = plot_content.find_rollback_rounds(result)
    amendments = plot_content.find_amendment_rounds(result)
    width = _PANEL_WIDTH if len(curves) > 1 else _ROC_SIZE
    for axes, curve in zip(_add_panels(figure, len(curves), width, _CURVE_HEIGHT), curves, strict=True):
        _draw_curve(axes, curve)
        for round_ in rollbacks:
            axes.axvline(round_, color=COLOURS[1], linestyle="--", linewidth=0.8)
        for round_ in amendments:
            axes.axvline(round_, color="#555555", linestyle=":", linewidth=1)

    best_round = next((point.round for curve in curves for point in curve.points if point.is_best), None)
    marks = []
    if best_round is not None:
        marks.append(f"A ring marks the best model, after round {best_round:,}.")
    if rollbacks:
        marks.append("Dashed line: rollback.")
    if amendments:
        marks.append("Dotted line: amendment.")
    if result.details.view.data.amended_at:
        marks.append("Values on the two sides of a gap are not comparable.")
    if any(point.margin for curve in curves for point in curve.points):
        marks.append("Shaded: 99 % margin of DP noise.")

    notes = [" ".join(marks)]
    if plot_content.has_site_means(result):
        notes.append("A metric that the study's code computes is the mean of the sites' values, weighted by rows.")
    if result.other_versions:
        notes.append(OTHER_VERSIONS_NOTE)

    title = f"Learning curves of {result.summary.study}, {plot_content.describe_pooled_rows(result.summary)}"
    if not result.summary.is_final:
        title += " (the study has not finished)"
    _add_captions(figure, title, notes)


def _draw_curve(axes: Axes, curve: Curve) -> None:
    marker = "." if len(curve.points) <= _MAX_DOTS else ""
    for _, comparable in groupby(curve.points, key=lambda point: point.revision):
        points = list(comparable)
        rounds = [point.round for point in points]
        axes.plot(rounds, [point.value for point in points], color=COLOURS[0], lw=1.3, marker=marker, markersize=4)
        if any(point.margin for point in points):
            lower = [point.value - point.margin for point in points]
            upper = [point.value + point.margin for point in points]
            axes.fill_between(rounds, lower, upper, color=COLOURS[0], alpha=0.18, linewidth=0)

    for point in curve.points:
        if point.is_best:
            axes.plot(point.round, point.value, "o", color=COLOURS[0], markerfacecolor="white", clip_on=False, zorder=3)

    label = format_label(curve.label, width=26)
    values = [point.value for point in curve.points]
    if min(values) > 0 and max(values) > _MAX_LINEAR_RATIO * min(values):
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter("{x:g}")  # the default needs mathematical text, which is off for users' names
        axes.minorticks_off()
        label += "\n(log scale)"
    else:
        axes.ticklabel_format(axis="y", useOffset=False)
    axes.set(xlabel="Round", ylabel=label)
    axes.xaxis.set_major_locator(MaxNLocator(nbins=5, integer=True, min_n_ticks=1))


def draw_roc(figure: Figure, result: ModelResult) -> None:
    metrics = result.best.metrics
    pooled = result.summary.groups[-1]
    [axes] = _add_panels(figure, 1, _ROC_SIZE, _ROC_SIZE)
    axes.set(xlim=(0, 1), ylim=(0, 1.01), aspect="equal", xlabel="False positive rate", ylabel="True positive rate")

    false_rates = [(step / ROC_STEPS) ** 2 for step in range(ROC_STEPS + 1)]
    true_rates = [rate / ROC_SCALE for rate in metrics.roc or ()]
    auroc = pooled.estimates.get("auroc")
    label = "ROC curve" if auroc is None else _format_estimate("AUROC", auroc)
    axes.plot([0, *false_rates], [0, *true_rates], color=COLOURS[0], linewidth=1.3, label=label, clip_on=False)
    axes.plot([0, 1], [0, 1], label="chance", **_REFERENCE)

    notes = [f"{plot_content.describe_pooled_rows(result.summary).capitalize()}: {pooled.rows_text} rows."]
    if metrics.sensitivity is UNSET or metrics.specificity is UNSET:
        notes.append("Macro average of the classes.")
    elif metrics.sensitivity is not None and metrics.specificity is not None:
        threshold = f"threshold {result.summary.threshold or 0.5:g}"
        axes.plot(1 - metrics.specificity, metrics.sensitivity, "o", color=COLOURS[0], label=threshold, clip_on=False)
    if auroc is not None and auroc.interval_text:
        notes.append("In parentheses: 95 % confidence interval.")

    axes.legend(loc="lower right", frameon=False, fontsize=8)
    _add_captions(figure, f"ROC curve of {plot_content.describe_model(result)}", [" ".join(notes)])


def draw_calibration(figure: Figure, result: ModelResult, groups: Sequence[Performance]) -> None:
    points = [point for group in groups for point in group.calibration]
    highest = max(max(point.predicted, point.upper) for point in points)
    limit = min(1.05 * highest, 1.0)  # one scale for all panels

    size = _PANEL_WIDTH if len(groups) > 1 else _ROC_SIZE
    for axes, group in zip(_add_panels(figure, len(groups), size, size + 0.4), groups, strict=True):
        _draw_bins(axes, group, limit)

    notes = ["Points: rows with similar predictions, with the 95 % interval. Dashed: perfect calibration."]
    if result.summary.event:
        notes.append(f"Event: {result.summary.event}")
    for group in result.summary.groups:
        if group.has_wide_bins:
            notes.append(f"There is no plot of {plot_content.describe_group(group)}, whose bins are too wide.")
        elif group.is_withheld:
            notes.append(f"The figures of {plot_content.describe_group(group)} are withheld.")
    _add_captions(figure, f"Calibration of {plot_content.describe_model(result)}", notes)


def _draw_bins(axes: Axes, group: Performance, limit: float) -> None:
    axes.set(xlim=(0, limit), ylim=(0, limit), xlabel="Predicted probability", ylabel="Observed fraction")
    axes.set_aspect("equal")
    axes.locator_params(nbins=5)
    axes.plot([0, limit], [0, limit], **_REFERENCE)

    points = group.calibration
    predicted = [point.predicted for point in points]
    lower = [point.lower for point in points]
    upper = [point.upper for point in points]
    axes.vlines(predicted, lower, upper, color=COLOURS[0], linewidth=1)
    axes.plot(predicted, [point.observed for point in points], "o", color=COLOURS[0], markersize=4, clip_on=False)

    lines = [f"{plot_content.describe_group(group).capitalize()}, {group.rows:,} rows"]
    if ratio := group.estimates.get(OBSERVED_EXPECTED):
        lines.append(_format_estimate("Observed/expected", ratio))
    axes.set_title("\n".join(lines), loc="left", fontsize=7.5)
