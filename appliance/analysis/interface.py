"""The interface of an analysis (docs/tutorials/statistics.md), for both built-in analyses and plug-ins."""

from collections.abc import Callable, Generator, Hashable, Mapping, Sequence
from typing import Any, Protocol, TypeVar

import numpy as np
from numpy.typing import ArrayLike, NDArray

from appliance.analysis.history import History, NoHistory

T = TypeVar("T")
K = TypeVar("K", bound=Hashable)

Category = str | int | float | bool
MISSING = -1
"""The code of a missing value in ``Rows.categories``."""


class AnalysisError(Exception):
    """Ends an analysis with a message that all members read.

    Both its cause and its text may depend only on the totals and the options.
    """


class Rows(Protocol):
    """This site's table, which an analysis gets as its first argument.

    ```python
    def analysis(rows, options):
        age = rows.numbers("age")
        (count,) = yield [np.sum(age >= 65)]
        return {"cohort": {"older patients": [count]}}
    ```

    The table's columns and values are already mapped. It includes any ``held_out`` file, but no empty rows or totals.
    Each method returns a new array with one element for each row.
    """

    def numbers(self, column: str) -> NDArray[np.float64]:
        """Return a numeric column. A missing value is NaN, and dates are days since 1970."""

    def categories(self, column: str, values: Sequence[Category]) -> NDArray[np.int64]:
        """Return each row's index in ``values``, or -1 if its value is missing.

        Any other value is an error, which stays at the site.
        """


class DatedRows(Rows, Protocol):
    """The rows, plus what conditions and cuts need to compare dates."""

    def holds_dates(self, column: str) -> bool:
        """Return whether a column that ``numbers`` has returned holds dates."""

    def local_times(self, column: str) -> NDArray[np.float64]:
        """Return a column of dates like ``numbers``, but in the column's own time zone instead of UTC."""


class SiteRows(DatedRows, Protocol):
    """The rows, plus what the built-in analysis needs. These additions too may affect the result only through sums."""

    site: str
    history: History

    def warn(self, text: str) -> None:
        """Tell this site's operator, and nobody else."""


class EmptyRows:
    """A table that has every column, and no row."""

    site = ""
    history: History = NoHistory()

    def holds_dates(self, column: str) -> bool:  # noqa: ARG002 - implements SiteRows
        return False

    def local_times(self, column: str) -> NDArray[np.float64]:
        return self.numbers(column)

    def warn(self, text: str) -> None:
        pass

    def numbers(self, column: str) -> NDArray[np.float64]:  # noqa: ARG002 - implements Rows
        return np.empty(0, np.float64)

    def categories(self, column: str, values: Sequence[Category]) -> NDArray[np.int64]:  # noqa: ARG002 - as above
        return np.empty(0, np.int64)


Sums = Generator[Sequence[ArrayLike], list[NDArray[Any]], T]
"""Yields this site's arrays, receives their totals as int64 or float64, and returns a ``T``."""
Analysis = Callable[[Rows, dict[str, Any]], Sums[Mapping[str, Any]]]
"""Takes the site's rows and the study's ``task.options``, and returns tables by name (``result.encode_tables``)."""


def with_error(part: Sums[T]) -> Sums[T | str]:
    """Run a generator, and return the message of its AnalysisError instead of raising it."""
    try:
        return (yield from part)
    except AnalysisError as error:
        return str(error)


def together(parts: Mapping[K, Sums[T]]) -> Sums[dict[K, T]]:
    """Run several generators in the same sums, and return their results by key.

    ```python
    def total(rows, column):
        (value,) = yield [np.nansum(rows.numbers(column))]
        return value

    def analysis(rows, options):
        parts = {name: total(rows, name) for name in ("cost", "days")}
        totals = yield from together(parts)
        return {"stay": {"daily cost": [totals["cost"] / totals["days"]]}}
    ```

    ``Sums[T]`` is a generator that yields lists of arrays, receives their totals, and returns a ``T``. The generator
    that needs the most sums sets the number of sums.
    """
    results: dict[K, T] = {}
    answers: dict[K, Any] = dict.fromkeys(parts)  # sending None starts a generator
    while True:
        questions: dict[K, Sequence[ArrayLike]] = {}
        for key, answer in answers.items():
            try:
                questions[key] = parts[key].send(answer)
            except StopIteration as end:
                results[key] = end.value
        if not questions:
            return {key: results[key] for key in parts}

        totals = yield [array for arrays in questions.values() for array in arrays]

        remaining_totals = iter(totals)
        answers = {}
        for key, arrays in questions.items():
            answers[key] = [next(remaining_totals) for _ in arrays]
