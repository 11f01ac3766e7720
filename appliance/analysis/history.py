"""What an analysis asks of a site's record of the rows that earlier analyses have summed."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

SET_ID_BITS = 40
SALT_BYTES = 16


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class SummedRows:
    """Some rows of an analysis, which are compared with those of earlier analyses, and recorded for later ones.

    Attributes:
        bits: one packed bit for each row of the site's table: 1 for a row of this set.
        families: the kinds of sums over these rows. Only sets that share a family are compared.
        columns: the columns in which a changed value makes a person differ.
        definition: the conditions that select the rows. It is equal in two studies of the same population.
        is_dispensable: whether the rows are those of a single mean, which a table can do without.
        own_hidden_persons: for a group that is withheld only to protect others, the few persons of this site that its
            sums would reveal. They add to its difference from any later set.
    """

    bits: NDArray[np.uint8]
    families: tuple[str, ...]
    columns: tuple[str, ...]
    definition: str
    is_dispensable: bool = False
    own_hidden_persons: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierRows:
    """A recorded set of rows, as compared with a ``SummedRows``.

    Attributes:
        id: a number of ``SET_ID_BITS`` bits, which is the same at all sites that have recorded this set.
        study: the name of the study that has summed it.
        families: the families that both sets have.
        persons, own_persons: its size at all sites, and at this site.
        own_difference: the number of this site's persons in which the sets differ, up to ``MIN_ROWS``.
    """

    id: int
    study: str
    families: frozenset[str]
    persons: int
    own_persons: int
    own_difference: int


class History(Protocol):
    """A site's record, as one analysis sees it."""

    @property
    def has_records(self) -> bool:
        """Whether any other analysis is recorded."""

    @property
    def allows_difference(self) -> bool:
        """Whether the site's administrator lets this analysis differ from earlier ones in a few of its persons."""

    @property
    def salt(self) -> bytes:
        """``SALT_BYTES`` bytes that nobody else can guess, and that are the same when the task is repeated."""

    def whole_table(self) -> SummedRows:
        """Return all rows, with the columns that were read so far as both ``columns`` and ``families``."""

    def count_persons(self, rows: SummedRows) -> int:
        """Return the size of a set at this site."""

    def compare(self, rows: SummedRows, persons: int, cohort: SummedRows) -> Iterable[EarlierRows]:
        """Compare a set of ``persons`` persons at all sites with each recorded set of nearly that size.

        ``cohort`` has all rows of the analysis.
        """

    def report(self) -> None:
        """Tell this site's operator that its persons are among the few for which a figure is refused."""

    def record(self, cohort: SummedRows, sets: Mapping[SummedRows, int]) -> None:
        """Record the sets that this analysis sums, each with its size at all sites."""

    def save(self) -> None:
        """Make the record durable. The trainer calls this, not the analysis."""


class NoHistory:
    """The record of a table that has none: in a simulation, or when a result is recomputed from its totals."""

    has_records = False
    allows_difference = False
    salt = bytes(SALT_BYTES)

    def whole_table(self) -> SummedRows:
        return SummedRows(bits=np.empty(0, np.uint8), families=(), columns=(), definition="")

    def count_persons(self, rows: SummedRows) -> int:  # noqa: ARG002 - implements History
        return 0

    def compare(self, rows: SummedRows, persons: int, cohort: SummedRows) -> Iterable[EarlierRows]:  # noqa: ARG002 - as above
        return ()

    def report(self) -> None:
        pass

    def record(self, cohort: SummedRows, sets: Mapping[SummedRows, int]) -> None:
        pass

    def save(self) -> None:
        pass
