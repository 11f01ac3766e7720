"""The result of a dry run."""

from collections.abc import Iterable

from msgspec import Struct

from appliance.common.data_problems import DataProblem
from appliance.common.ids import compute_digest
from appliance.protocol.study import InitialModel
from appliance.trainer_jobs.row_counts import wrap_warning


class DryRun(Struct, frozen=True):
    """A dry run's report, and its initial model's metadata, which is empty for an analysis.

    Attributes:
        exact_bytes: the part of the model that a sum does not compress.
        histogram_bytes: for trees, the estimated size of an update, which is unrelated to the model's; otherwise 0.
        exclusion: why the site could contribute no update, although the task runs; empty if it could contribute.
        budget_warning: set if the dataset's privacy budget does not cover the whole study.
        column_warnings, problem: the columns that match the study poorly, and what other sites may know of them.
        doubt: why only the other sites' data can tell whether the study runs; otherwise empty.
        repeated_persons: a warning if an analysis counts several rows of one person.
    """

    report: str = ""
    model: InitialModel = InitialModel(digest=compute_digest(b""))
    exact_bytes: int = 0
    histogram_bytes: int = 0
    exclusion: str = ""
    budget_warning: str = ""
    column_warnings: list[str] = []
    problem: DataProblem | None = None
    doubt: str = ""
    repeated_persons: str = ""


def report_rows(heading: str, lines: Iterable[str]) -> list[str]:
    """Return the lines as indented rows of a report. Only the first row shows the heading."""
    rows = []
    for index, line in enumerate(lines):
        label = heading if index == 0 else ""
        text = wrap_warning(line, indent=" " * 14)  # the column in which the text begins
        rows.append(f"  {label:12}{text}")
    return rows
