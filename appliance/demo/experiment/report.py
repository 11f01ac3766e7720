"""Writes an experiment's result as JSON, CSV, a Markdown report and plots, and prints it."""

import csv
import io
import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from rich.text import Text

from appliance.common.errors import OperatorError
from appliance.demo.experiment import plots
from appliance.demo.experiment.result import Cell, ReportTable, Result
from appliance.system.installation import install_advice

NO_PLOTS = f"No plots: matplotlib is not installed; {install_advice('matplotlib')}"


def create_output_dir(directory: Path) -> None:
    """Create the output directory before the experiment runs. Raises OperatorError."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise OperatorError(
            f"{directory}: can't be created ({error.strerror})", remedy="choose another with --out"
        ) from None


def write(result: Result, directory: Path, environment: Mapping[str, Cell], now: datetime) -> list[Path]:
    """Write all result files and return their paths. Overwrites earlier files of the same experiment.

    Args:
        environment: information about the machine and the software.

    Raises:
        OperatorError: the files can't be written.
    """
    base = directory / result.name
    try:
        plot_files = []
        if plots.is_available():
            plot_files = plots.draw_all(result.figures, directory)
        plot_names = [file.name for file in plot_files]

        contents = {
            base.with_suffix(".json"): to_json(result, environment, now),
            base.with_suffix(".csv"): to_csv(result),
            base.with_suffix(".md"): to_markdown(result, environment, now, plot_names),
        }
        for file, content in contents.items():
            file.write_text(content, encoding="utf-8")
    except OSError as error:
        raise OperatorError(
            f"{directory}: can't be written ({error.strerror})", remedy="choose another with --out"
        ) from None
    return [*contents, *plot_files]


def show(result: Result, files: list[Path], console: Console) -> None:
    """Print the tables, the findings and the output file names."""
    for table in result.tables:
        rich_table = Table(box=SIMPLE_HEAD, title=table.title, title_justify="left", padding=(0, 1, 0, 0))
        for index, heading in enumerate(table.headings):
            rich_table.add_column(heading, justify="left" if index == 0 else "right")
        for row in table.rows:
            rich_table.add_row(*map(Text, row))
        console.print()
        console.print(rich_table)

    console.print()
    for finding in result.findings:
        console.print(finding, highlight=False, markup=False)
    if not plots.is_available():
        console.print(NO_PLOTS, highlight=False, markup=False)

    names = ", ".join(file.name for file in files)
    console.print(f"\nIn {files[0].parent}: {names}", highlight=False, markup=False)


# --- formatting (no I/O) ----------------------------------------------------------------------------------------------


def to_json(result: Result, environment: Mapping[str, Cell], now: datetime) -> str:
    """Return the findings, settings, tables and all measurements as JSON."""
    content = {
        "experiment": result.name,
        "at": _format_time(now),
        "circumstances": dict(environment),
        "settings": dict(result.settings),
        "reached": result.reached,
        "findings": list(result.findings),
        "tables": msgspec.to_builtins(result.tables),
        "measured": [dict(row) for row in result.rows],
    }
    return json.dumps(content, indent=2) + "\n"


def to_csv(result: Result) -> str:
    """Return all measurements as CSV."""
    text = io.StringIO()
    writer = csv.DictWriter(text, fieldnames=list(result.rows[0]), lineterminator="\n")
    writer.writeheader()
    writer.writerows(result.rows)
    return text.getvalue()


def to_markdown(result: Result, environment: Mapping[str, Cell], now: datetime, plot_names: list[str]) -> str:
    """Return the Markdown report, which links to plots in the same directory."""
    findings = "\n".join(f"- {finding}" for finding in result.findings)
    parts = [f"# {result.title}", findings]
    parts += [_markdown_table(table) for table in result.tables]
    parts += [f"![{Path(name).stem}]({name})" for name in plot_names if name.endswith(".png")]
    if not plot_names:
        parts.append(NO_PLOTS + ".")

    parts += ["## Method", *result.method]
    facts = _format_values(environment)
    settings = _format_values(result.settings)
    parts.append(f"Run by p2pfl-node, {_format_time(now)}: {facts}. Settings: {settings}.")
    parts.append(f"All measurements are in `{result.name}.csv` and `{result.name}.json`.")
    return "\n\n".join(parts) + "\n"


def _markdown_table(table: ReportTable) -> str:
    alignments = ["---" if index == 0 else "---:" for index in range(len(table.headings))]
    separator = "|" + "|".join(alignments) + "|"
    lines = [f"**{table.title}**", "", _markdown_row(table.headings), separator]
    lines += [_markdown_row(row) for row in table.rows]
    return "\n".join(lines)


def _markdown_row(cells: Sequence[str]) -> str:
    escaped = [cell.replace("|", "\\|") for cell in cells]
    return "| " + " | ".join(escaped) + " |"


def _format_values(values: Mapping[str, Cell]) -> str:
    texts = []
    for key, value in values.items():
        label = key.replace("_", " ")
        texts.append(f"{label} {value}")
    return ", ".join(texts)


def _format_time(now: datetime) -> str:
    return now.astimezone(UTC).isoformat(timespec="seconds")
