"""The kinds of problem with a site's data that other sites may know. They name no column and no value."""

from typing import Literal

from appliance.common.errors import OperatorError

DataProblem = Literal[
    "unknown-class", "missing-column", "unreadable-values", "merged-categories", "trained-rows", "other"
]
"""Part of the wire format. ``other`` is any other failure of the task. A site trains despite ``merged-categories``."""

ReadinessProblem = Literal[
    DataProblem,
    "missing-dataset",
    "missing-software",
    "unlisted-values",
    "small-cohort",
    "identifier-cohort",
    "privacy-budget",
    "no-trainer",
]
"""What the dry run of an approved study has found. Part of the wire format."""

INDEPENDENT_OF_ROWS: tuple[ReadinessProblem, ...] = ("missing-dataset", "missing-software", "privacy-budget")
TABLE_FAILURES: tuple[ReadinessProblem, ...] = (
    "missing-dataset",
    "missing-column",
    "unknown-class",
    "unreadable-values",
    "unlisted-values",
    "small-cohort",
    "identifier-cohort",
)
"""The problems of a table that a round would have too. Others may be particular to the dry run."""

Overlap = Literal["none", "removed", "unknown"]
"""Whether a site's validation set had samples that trained a study's initial model. Part of the wire format."""

# Not formatted, which would give each name its own line.
ExceptionType = Literal[
    "AssertionError", "AttributeError", "ConnectionError", "Exception", "FileNotFoundError", "ImportError",
    "IndexError", "KeyError", "MemoryError", "ModuleNotFoundError", "NameError", "NotImplementedError", "OSError",
    "OverflowError", "PermissionError", "RuntimeError", "SyntaxError", "SystemExit", "TypeError", "UnicodeError",
    "ValueError", "ZeroDivisionError",
]  # fmt: skip
"""What other sites may know of a bundle's exception. Part of the wire format. Another type counts as its base."""
SITE_EXCEPTIONS: tuple[ExceptionType, ...] = (
    "ConnectionError",
    "FileNotFoundError",
    "ImportError",
    "MemoryError",
    "ModuleNotFoundError",
    "OSError",
    "PermissionError",
)
"""What code raises if its site lacks data, a package or memory. The site can correct that while the study waits."""


def is_failure(problem: ReadinessProblem | None) -> bool:
    """Return whether there is a problem that keeps the site from training."""
    return problem not in (None, "merged-categories")


class DataError(OperatorError):
    """A site's data does not suit a study. The message may quote the data, so only ``problem`` leaves the site."""

    kind = "data"

    def __init__(self, cause: str, problem: DataProblem = "unreadable-values", *, remedy: str = "") -> None:
        super().__init__(cause, remedy=remedy)
        self.problem = problem
