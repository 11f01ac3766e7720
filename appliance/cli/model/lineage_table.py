"""The table of ``p2pfl-node model list``: one row per version, with as many columns as fit."""

import math
import shutil
import textwrap
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from appliance.common.absence_reasons import format_names
from appliance.common.ids import Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.status.formatting import metric_label
from appliance.protocol.metric_noise import MARGIN_NOTE, Margins, format_interval
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.substitute_loss import is_loss_substituted
from appliance.sdk.views.models import LineageEntry

BEST_MARK = "*"
_COMMON_METRICS = (ACCURACY, MetricSpec(name="f1", better="higher"), MetricSpec(name="auroc", better="higher"))
_MAX_NAMED_COLUMNS = 12
_NOTE_INDENT = " " * 9
_DIGEST_DIGITS = 8


class _Column(NamedTuple):
    heading: str
    cells: list[str]

    @property
    def width(self) -> int:
        return max(len(text) for text in (self.heading, *self.cells))


def format_lineage(lineage: Sequence[LineageEntry], watched: MetricSpec, best: Version | None) -> Iterator[str]:
    """Yield the table's lines. The first metric is the watched one, and the best version's value is marked."""
    # Piped output has no limit, unless COLUMNS is set.
    max_width = shutil.get_terminal_size(fallback=(0, 0)).columns or math.inf
    columns, omitted = _fit_columns(lineage, watched, best, max_width)
    gap = "  " if _table_width(columns, gap=2) <= max_width else " "
    widths = [column.width for column in columns]

    yield _format_row([column.heading for column in columns], widths, gap)
    for row, entry in enumerate(lineage):
        yield _format_row([column.cells[row] for column in columns], widths, gap)
        for note in _notes(entry):
            yield escape_unprintable(_NOTE_INDENT + note)

    if note := describe_gaps(lineage):
        yield from textwrap.wrap(note, width=80)
    if any(entry.margins for entry in lineage):
        yield MARGIN_NOTE
    if omitted:
        headings = ", ".join(column.heading for column in omitted[:_MAX_NAMED_COLUMNS])
        if len(omitted) > _MAX_NAMED_COLUMNS:
            headings += f", and {len(omitted) - _MAX_NAMED_COLUMNS} more"
        yield from textwrap.wrap(f"A wider terminal also shows: {headings}.", width=80)


def _fit_columns(
    lineage: Sequence[LineageEntry], watched: MetricSpec, best: Version | None, max_width: float
) -> tuple[list[_Column], list[_Column]]:
    """Return the columns to show, and the columns that are omitted for lack of space."""
    watched_metric, *other_metrics = _metric_columns(lineage, watched, best)
    local_values = [_format_value(watched, entry.answer, entry.answer_margins) for entry in lineage]
    time = _Column(heading="time (UTC)", cells=_format_times(lineage))
    short_digests = [entry.digest.removeprefix("sha256:")[:_DIGEST_DIGITS] for entry in lineage]
    digest = _Column(heading="digest", cells=short_digests)
    columns = [
        _Column(heading="version", cells=[str(entry.version) for entry in lineage]),
        _Column(heading="round", cells=[str(entry.study_round or "-") for entry in lineage]),
        *_revision_columns(lineage),
        watched_metric,
        *other_metrics,
        _Column(heading="local", cells=local_values),
        _Column(heading="sites", cells=[f"{entry.updates}/{entry.members}" for entry in lineage]),
        time,
        digest,
        _Column(heading="disk", cells=["yes" if entry.here else "-" for entry in lineage]),
    ]

    omitted: list[_Column] = []
    for optional in (digest, time, *reversed(other_metrics)):
        if _table_width(columns, gap=1) > max_width:
            columns = [column for column in columns if column is not optional]
            omitted.insert(0, optional)
    return columns, omitted


def _revision_columns(lineage: Sequence[LineageEntry]) -> Iterator[_Column]:
    if any(entry.revision > 1 for entry in lineage):
        yield _Column(heading="revision", cells=[str(entry.revision) for entry in lineage])


def _format_row(cells: Sequence[str], widths: Sequence[int], gap: str) -> str:
    return gap.join(cell.rjust(width) for cell, width in zip(cells, widths, strict=True))


def describe_gaps(lineage: Sequence[LineageEntry]) -> str:
    """Return a sentence on the versions that a long lineage no longer has; empty if the lineage is complete."""
    versions_after_gaps = []
    expected = 0
    for entry in lineage:
        if entry.version > expected:
            versions_after_gaps.append(entry.version)
        expected = entry.version + 1
    if not versions_after_gaps:
        return ""

    complete_from = max(versions_after_gaps)
    dropped = lineage[-1].version + 1 - len(lineage)
    return (
        f"The lineage of {lineage[-1].study} is complete from version {complete_from}. Of the versions before it, "
        f"the nodes have dropped {dropped:,}."
    )


def has_better_value(lineage: Sequence[LineageEntry], watched: MetricSpec, best: Version) -> bool:
    """Return whether a trained version has a better value than the best model, which needs an explanation."""
    values = {}
    for entry in lineage:
        is_compared = bool(entry.study_round) or entry.version == best
        if is_compared and entry.metrics:
            value = watched.get_value(entry.metrics)
            if value is not None:
                values[entry.version] = value

    if best not in values:
        return False
    return any(watched.improvement(value, values[best]) > 0 for value in values.values())


def _table_width(columns: Sequence[_Column], *, gap: int) -> int:
    return sum(column.width + gap for column in columns) - gap


def _metric_columns(lineage: Sequence[LineageEntry], watched: MetricSpec, best: Version | None) -> Iterator[_Column]:
    """Yield a column for the watched metric, the loss, and every other metric that a version has."""
    metrics = {metric.name: metric for metric in (watched, LOSS, *_reported_metrics(lineage))}
    if is_loss_substituted([entry.metrics for entry in lineage], watched):
        del metrics[LOSS.name]

    for name, metric in metrics.items():
        cells = []
        for entry in lineage:
            cell = _format_value(metric, entry.metrics, entry.margins)
            if entry.version == best and name == watched.name:
                cell = BEST_MARK + cell
            cells.append(cell)
        yield _Column(heading=escape_unprintable(metric_label(name)), cells=cells)


def _reported_metrics(lineage: Sequence[LineageEntry]) -> Iterator[MetricSpec]:
    """Yield the task's custom metrics, and then the common metrics, for which any version has a value."""
    evaluations = [entry.metrics for entry in lineage if entry.metrics is not None]
    custom_names: list[str] = []
    for evaluation in evaluations:
        custom_names.extend(evaluation.own)
    custom = [MetricSpec(name=name, better="higher") for name in dict.fromkeys(custom_names)]

    for metric in (*custom, *_COMMON_METRICS):
        if any(metric.get_value(evaluation) is not None for evaluation in evaluations):
            yield metric


def _format_value(metric: MetricSpec, metrics: Metrics | None, margins: Margins) -> str:
    value = None if metrics is None else metric.get_value(metrics)
    if value is None:
        return "-"
    if margin := margins.get(metric.name):
        return format_interval(value, margin)

    suits_fixed_point = value == 0 or 1e-3 <= abs(value) < 1e9
    if not suits_fixed_point and not metric.is_proportion:
        return f"{value:.2e}"
    return f"{value:.4f}" if abs(value) < 100 else f"{value:.1f}"


def _format_times(lineage: Sequence[LineageEntry]) -> list[str]:
    times = [datetime.fromtimestamp(entry.committed_at, UTC) for entry in lineage]
    this_year = datetime.now(UTC).year
    is_this_year = all(time.year == this_year for time in times)
    pattern = "%m-%d %H:%M" if is_this_year else "%Y-%m-%d %H:%M"
    return [time.strftime(pattern) for time in times]


def _notes(entry: LineageEntry) -> Iterator[str]:
    if entry.rolled_back_to is not None:
        yield f"rolled back to version {entry.rolled_back_to}: {entry.because}"
    if limited := [site for site, result in entry.sites.items() if result.limited]:
        yield f"limited in the round from this version: {format_names(limited)}"
