"""Data types for an experiment's result: measurements, findings, tables and figures."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

Cell = str | int | float | None
_Values = Sequence[float | None]
"""None marks a missing measurement, which is drawn as a gap."""


class ReportTable(Struct, frozen=True):
    """A table for display. The first column is left-aligned, all others are right-aligned."""

    title: str
    headings: tuple[str, ...]
    rows: Sequence[Sequence[str]]


class Line(Struct, frozen=True):
    """A series of points in a chart, connected by a line if ``joined``."""

    label: str
    x: Sequence[float]
    y: _Values
    joined: bool = True


class Chart(Struct, frozen=True, kw_only=True):
    """A line chart. ``references`` are labelled horizontal lines, for the values reported by Behera et al."""

    name: str
    title: str
    x_label: str
    y_label: str
    lines: Sequence[Line]
    references: Mapping[str, float] = {}
    log_x: bool = False
    log_y: bool = False


class HistogramSeries(Struct, frozen=True):
    """Values for a histogram. ``step`` is the bin width."""

    label: str
    values: Sequence[float]
    step: float


class Histogram(Struct, frozen=True, kw_only=True):
    """Histograms, with a panel for each series."""

    name: str
    title: str
    x_label: str
    y_label: str
    series: Sequence[HistogramSeries]


class Span(Struct, frozen=True):
    """A bar of a ``GanttChart``, in the row named ``row``, from ``begin`` to ``end`` on the x axis."""

    row: str
    begin: float
    end: float


class GanttChart(Struct, frozen=True, kw_only=True):
    """A Gantt chart with one row per node, the first on top."""

    name: str
    title: str
    x_label: str
    rows: Sequence[str]
    spans: Sequence[Span]


Figure = Chart | Histogram | GanttChart


class Result(Struct, frozen=True, kw_only=True):
    """The outcome of one experiment.

    Attributes:
        name: the experiment's name, also used for its files.
        method: paragraphs that describe the method.
        findings: sentences that compare the results with those of Behera et al., the most important first.
        reached: whether the experiment met its success criterion.
        settings: the parameters needed to reproduce it.
        rows: the measurements, for the CSV file; all rows have the same keys.
    """

    name: str
    title: str
    method: Sequence[str]
    findings: Sequence[str]
    reached: bool
    settings: Mapping[str, Cell]
    rows: Sequence[Mapping[str, Cell]]
    tables: Sequence[ReportTable]
    figures: Sequence[Figure]
