"""Writes the result of a model to a directory: its tables as CSV, its summary as JSON, its plots and its report."""

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

import msgspec
from msgspec import UNSET

from appliance.cli.report.html_file import REPORT_FILE, render_report
from appliance.cli.report.model_plots import PLOT_FILES, render_plots
from appliance.cli.report.model_result import ModelResult
from appliance.cli.report.snapshot import model_snapshot
from appliance.cli.shared.result_files import JSON_FILE, render_csv, render_json, write_files
from appliance.common.absence_reasons import format_names
from appliance.sdk.summary_tables import Cell, Table, summary_tables
from appliance.sdk.views.methods import Methods, Predictor

_OPTIONAL_TABLES = (
    "performance",
    "performance_by_site",
    "calibration",
    "calibration_by_site",
    "gains",
    "notes",
    "predictors",
    "classes",
    "importance",
)
_ARGUMENTS_NOTE = (
    f"Arguments and settings appear in {REPORT_FILE} and methods.csv as they were given, and may hold paths. Read "
    "them before you publish."
)


def write_model_result(result: ModelResult, directory: Path, now: datetime) -> None:
    """Write the files, and name the report on stderr. Raises OperatorError."""
    contents = {REPORT_FILE: render_report(model_snapshot(result, now)), JSON_FILE: render_json(result.summary)}
    for name, table in _tables(result).items():
        contents[f"{name}.csv"] = render_csv(table).encode()

    written = f"wrote {directory / REPORT_FILE}, with its tables beside it as CSV and JSON"
    plots, plot_notes = render_plots(result)
    contents |= plots
    if plots:
        written += f", and with the plots {format_names(plots)}"
    if result.methods.has_arguments:
        written += f". {_ARGUMENTS_NOTE}"

    notes = [written, *plot_notes]
    if result.lacks_importance:
        notes.append("no feature importance: this node can't read the model; write the report at another site")
    optional_files = [f"{name}.csv" for name in _OPTIONAL_TABLES] + list(PLOT_FILES)
    write_files(contents, directory, notes, optional_files)


def _tables(result: ModelResult) -> dict[str, Table]:
    """Return the tables that have rows, by name."""
    tables = summary_tables(result.summary)

    methods = result.methods
    tables["methods"] = _methods_table(methods)
    if methods.predictors:
        rows = [msgspec.structs.astuple(predictor) for predictor in methods.predictors]
        tables["predictors"] = _table(Predictor.__struct_fields__, rows)
    if classes := _class_table(result):
        tables["classes"] = classes
    if result.importance is not None:
        version = result.importance.version
        rows = [(version, name, share) for name, share in result.importance.features]
        tables["importance"] = _table(("version", "feature", "share_of_gain"), rows)
    return tables


def _table(columns: Sequence[str], rows: Sequence[Sequence[Cell]]) -> Table:
    return {column: [row[index] for row in rows] for index, column in enumerate(columns)}


def _methods_table(methods: Methods) -> Table:
    sections = {
        "cohort": methods.cohort,
        "split": methods.split,
        "model": methods.model,
        "chain": methods.chain,
        "variants": methods.variants,
        "software": methods.software,
        "privacy": methods.privacy,
        "digests": methods.digests,
    }
    rows = []
    for section, facts in sections.items():
        rows += [(section, label, text) for label, text in facts]
    return _table(("section", "item", "description"), rows)


def _class_table(result: ModelResult) -> Table:
    """Return the counts of each class over all sites; empty if the sites reported none, or they are withheld."""
    by_class = result.best.metrics.by_class
    if by_class is UNSET or result.withholds_total:
        return {}

    count = len(by_class.samples)
    names: list[Cell] = list(result.details.classes)
    if len(names) != count:
        names = list(range(count))
    return {
        "class": names,
        "sites": [", ".join(result.summary.groups[-1].sites)] * count,
        "rows": list(by_class.samples),
        "predicted": list(by_class.predicted),
        "correct": list(by_class.correct),
        "auroc": list(by_class.auroc),
    }
