"""The summary of a model's result as tables, for CSV files and ``pandas.DataFrame``."""

from collections.abc import Iterator, Mapping, Sequence

from appliance.common.small_counts import MIN_SHARED_SAMPLES
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.views.summary import Gains, Performance, ResultSummary

Cell = bool | int | float | str | None
Table = dict[str, list[Cell]]
"""Lists of equal length, by the column's name."""

_MODEL_COLUMNS = ("study", "version", "digest", "is_final", "event", "threshold", "source_study", "source_version")
_ROW_COLUMNS = ("name", "role", "sites", "rows", "total_rows", "events")
_ESTIMATE_COLUMNS = ("metric", "value", "lower", "upper", "method", "noise_margin")
_ADJUSTMENT_COLUMNS = ("is_site_adjusted", "omitted_sites")
_POINT_COLUMNS = ("rows", "events", "predicted", "observed", "lower", "upper")
_SITE_COLUMNS = ("site", "role", "trained", "training", "evaluated", "reason")
_GAIN_SITE_COLUMNS = ("site", "state", "samples", "version")
_GAIN_ESTIMATE_COLUMNS = ("model", "metric", "value", "lower", "upper", "method", "vs_alone", "vs_global")
_GAIN_COLUMNS = (*_GAIN_SITE_COLUMNS, *_GAIN_ESTIMATE_COLUMNS)


def summary_tables(summary: ResultSummary) -> dict[str, Table]:
    """Return the tables by name. A table without rows is omitted."""
    model_row = [getattr(summary, column) for column in _MODEL_COLUMNS]
    site_rows = [[getattr(part, column) for column in _SITE_COLUMNS] for part in summary.sites]
    performance_columns = (*_ROW_COLUMNS, *_ESTIMATE_COLUMNS, *_ADJUSTMENT_COLUMNS)
    calibration_columns = ("name", *_POINT_COLUMNS)
    gains = summary.gains or Gains()

    tables = {
        "model": _table(_MODEL_COLUMNS, [model_row]),
        "performance": _table(performance_columns, list(_estimate_rows(summary, summary.groups))),
        "performance_by_site": _table(performance_columns, list(_estimate_rows(summary, summary.by_site))),
        "calibration": _table(calibration_columns, list(_calibration_rows(summary.groups))),
        "calibration_by_site": _table(calibration_columns, list(_calibration_rows(summary.by_site))),
        "participation": _table(_SITE_COLUMNS, site_rows),
        "gains": _table(_GAIN_COLUMNS, list(_gain_rows(gains))),
        "notes": _table(("note",), [(note,) for note in (*summary.notes, *gains.notes)]),
    }
    return {name: table for name, table in tables.items() if any(table.values())}


def _table(columns: Sequence[str], rows: Sequence[Sequence[Cell]]) -> Table:
    return {column: [row[index] for row in rows] for index, column in enumerate(columns)}


def _estimate_rows(summary: ResultSummary, results: Sequence[Performance]) -> Iterator[Sequence[Cell]]:
    """Yield a row for each metric of each result. A withheld result has one row, without a metric."""
    for result in results:
        sites = ", ".join(result.sites)
        described = (result.name, result.role, sites, result.rows, result.total_rows, result.events)
        if result.is_withheld:
            empty_cells = [None for _ in (*_ESTIMATE_COLUMNS, *_ADJUSTMENT_COLUMNS)]
            yield *described, *empty_cells

        for metric in summary.metrics:
            estimate = result.estimates.get(metric)
            if estimate is None:
                continue
            interval = (estimate.lower, estimate.upper, estimate.method)
            adjustment = (estimate.is_site_adjusted, ", ".join(estimate.omitted_sites))
            yield *described, metric, estimate.value, *interval, estimate.noise_margin, *adjustment


def _gain_rows(gains: Gains) -> Iterator[Sequence[Cell]]:
    """Yield a row for each site, model and metric. A site without figures has one row."""
    for site in gains.sites:
        described = [getattr(site, column) for column in _GAIN_SITE_COLUMNS]
        if not any(site.estimates.values()):
            yield *described, *(None for _ in _GAIN_ESTIMATE_COLUMNS)

        for model, estimates in site.estimates.items():
            for metric, estimate in estimates.items():
                verdicts = site.verdicts if metric == gains.tested_metric else {}
                interval = (estimate.lower, estimate.upper, estimate.method)
                compared = (verdicts.get(f"{model}_vs_alone"), verdicts.get(f"{model}_vs_global"))
                yield *described, model, metric, estimate.value, *interval, *compared


def _calibration_rows(results: Sequence[Performance]) -> Iterator[Sequence[Cell]]:
    for result in results:
        for point in result.calibration:
            values = [getattr(point, column) for column in _POINT_COLUMNS]
            yield result.name, *values


def describe_averaged_labels(by_site: Mapping[str, Metrics]) -> list[str]:
    """Return a note if the averages of some sites leave out their rare labels."""
    counts = [f"{metrics.averaged_labels} at {site}" for site, metrics in by_site.items() if metrics.averaged_labels]
    if not counts:
        return []
    return [
        f"A site's AUROC and F1 cover only its labels with {MIN_SHARED_SAMPLES} positive and as many negative rows: "
        f"{', '.join(counts)}."
    ]
