"""The table of ``p2pfl-node model list``: one row per version, with as many columns as fit."""

import math
import shutil
import textwrap
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import NamedTuple

from appliance.common.absence_reasons import format_names
from appliance.common.ids import Version
from appliance.common.text_sanitizing import escape_unprintable
from appliance.node.status.formatting import metric_label
from appliance.protocol.metric_noise import MARGIN_NOTE, Margins, format_interval
from appliance.protocol.metrics import ACCURACY, LOSS, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.models import LineageEntry

BEST_MARK = "*"
_COMMON_METRICS = (ACCURACY, MetricSpec("f1", "higher"), MetricSpec("auroc", "higher"))
_NOTE_INDENT = " " * 9


class _Column(NamedTuple):
    heading: str
    cells: list[str]

    @property
    def width(self) -> int:
        return max(map(len, (self.heading, *self.cells)))


def format_lineage(lineage: Sequence[LineageEntry], watched: MetricSpec, best: Version | None) -> Iterator[str]:
    """Yield the table's lines. The first metric is the watched one, and the best version's value is marked."""
    first, *others = _metric_columns(lineage, watched, best)
    local = _Column("local", [_format_value(watched, entry.answer, entry.answer_margins) for entry in lineage])
    time = _Column("time (UTC)", _format_times(lineage))
    digest = _Column("digest", [entry.digest.removeprefix("sha256:")[:8] for entry in lineage])
    columns = [
        _Column("version", [str(entry.version) for entry in lineage]),
        _Column("round", [str(entry.study_round or "-") for entry in lineage]),
        first,
        *others,
        local,
        _Column("sites", [f"{entry.updates}/{entry.members}" for entry in lineage]),
        time,
        digest,
        _Column("disk", ["yes" if entry.here else "-" for entry in lineage]),
    ]
    # Piped output has no limit, unless COLUMNS is set.
    width = shutil.get_terminal_size((0, 0)).columns or math.inf
    omitted: list[_Column] = []
    for column in (digest, time, *reversed(others)):
        if _table_width(columns, gap=1) > width:
            columns = [each for each in columns if each is not column]
            omitted.insert(0, column)
    gap, widths = " " * (2 if _table_width(columns, gap=2) <= width else 1), [column.width for column in columns]
    yield gap.join(column.heading.rjust(size) for column, size in zip(columns, widths, strict=True))
    for row, entry in enumerate(lineage):
        yield gap.join(column.cells[row].rjust(size) for column, size in zip(columns, widths, strict=True))
        yield from (escape_unprintable(_NOTE_INDENT + note) for note in _notes(entry))
    if note := describe_gaps(lineage):
        yield from textwrap.wrap(note, 80)
    if any(entry.margins for entry in lineage):
        yield MARGIN_NOTE
    if omitted:
        yield f"A wider terminal also shows: {', '.join(column.heading for column in omitted)}."


def describe_gaps(lineage: Sequence[LineageEntry]) -> str:
    """Return a sentence on the versions that a long lineage no longer has; empty if it is complete."""
    steps = pairwise((-1, *(entry.version for entry in lineage)))
    complete_from = max((version for previous, version in steps if version > previous + 1), default=None)
    if complete_from is None:
        return ""
    dropped = lineage[-1].version + 1 - len(lineage)
    return (
        f"The lineage of {lineage[-1].study} is complete from version {complete_from}. Of the versions before it, "
        f"the nodes have dropped {dropped:,}."
    )


def has_better_value(lineage: Sequence[LineageEntry], watched: MetricSpec, best: Version) -> bool:
    """Return whether a trained version has a better value than the best model, which needs an explanation."""
    values = {
        entry.version: value
        for entry in lineage
        if entry.metrics and (entry.study_round or entry.version == best)
        if (value := watched.get_value(entry.metrics)) is not None
    }
    return best in values and any(watched.improvement(value, values[best]) > 0 for value in values.values())


def _table_width(columns: Sequence[_Column], *, gap: int) -> int:
    return sum(column.width + gap for column in columns) - gap


def _metric_columns(lineage: Sequence[LineageEntry], watched: MetricSpec, best: Version | None) -> Iterator[_Column]:
    """Yield the watched metric, the loss, and every other metric that a version has."""
    evaluations = [entry.metrics for entry in lineage if entry.metrics is not None]
    custom = [MetricSpec(name, "higher") for name in dict.fromkeys(name for each in evaluations for name in each.own)]
    defined = [
        metric for metric in (*custom, *_COMMON_METRICS) if any(metric.get_value(m) is not None for m in evaluations)
    ]
    for name, metric in {metric.name: metric for metric in (watched, LOSS, *defined)}.items():
        cells = [
            (BEST_MARK if entry.version == best and name == watched.name else "")
            + _format_value(metric, entry.metrics, entry.margins)
            for entry in lineage
        ]
        yield _Column(escape_unprintable(metric_label(name)), cells)


def _format_value(metric: MetricSpec, metrics: Metrics | None, margins: Margins) -> str:
    value = None if metrics is None else metric.get_value(metrics)
    if value is None:
        return "-"
    if margin := margins.get(metric.name):
        return format_interval(value, margin)
    if value and not metric.is_proportion and not 1e-3 <= abs(value) < 1e9:
        return f"{value:.2e}"
    return f"{value:.4f}" if abs(value) < 100 else f"{value:.1f}"


def _format_times(lineage: Sequence[LineageEntry]) -> list[str]:
    times = [datetime.fromtimestamp(entry.committed_at, UTC) for entry in lineage]
    is_this_year = {time.year for time in times} == {datetime.now(UTC).year}
    return [time.strftime("%m-%d %H:%M" if is_this_year else "%Y-%m-%d %H:%M") for time in times]


def _notes(entry: LineageEntry) -> Iterator[str]:
    if entry.rolled_back_to is not None:
        yield f"rolled back to version {entry.rolled_back_to}: {entry.because}"
    if limited := [site for site, result in entry.sites.items() if result.limited]:
        yield f"limited in the round from this version: {format_names(limited)}"
