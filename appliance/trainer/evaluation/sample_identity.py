"""What a built-in task knows about the identity of its samples. It derives from the data, so it stays at the site."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from appliance.tables.errors import SmallCohortError
from appliance.trainer.evaluation.key_arrays import Keys

_NUMBERED_NAME = re.compile(r"\D*(\d{1,18})")


class Selection(NamedTuple):
    """How many rows, persons or groups train, and how many the dataset has before a study selects any."""

    training: int
    total: int


@dataclass(frozen=True, slots=True)
class SampleKeys:
    """The keys of some samples, in the samples' order.

    Attributes:
        rows: identify each row or image, whatever the study's features and encoding. Copies have equal keys.
        groups: the ``id_keys`` of each sample's group name; None if the samples have no groups.
        contents: the keys of ``find_keys``, for other shards; None if they equal ``rows``, or the task has the samples.
    """

    rows: Keys
    groups: Keys | None = None
    contents: Keys | None = None

    def select(self, indices: NDArray[np.int64] | NDArray[np.bool_]) -> "SampleKeys":
        """Return the keys of the samples at some indices, or under a mask."""
        groups = None if self.groups is None else self.groups[indices]
        contents = None if self.contents is None else self.contents[indices]
        return SampleKeys(rows=self.rows[indices], groups=groups, contents=contents)


@dataclass(frozen=True, slots=True, kw_only=True)
class SampleIdentity:
    """A task's ``identity``: its samples as the study's split divides them, before ``SampleHistory`` moves any.

    Attributes:
        training, validation: the keys of ``task.training`` and ``task.held_out``.
        other_training, other_validation: the keys of the samples of all other shards; None without shards.
        unused: the row keys of the rows that the study leaves out, such as the rows outside its cohort; None if
            they are unknown.
        outside_cohort: the labelled rows outside the cohort, with the keys of ``find_keys``; None if there are none.
        columns: the columns from whose raw cells the row keys derive. Empty if the row keys are those of ``find_keys``.
        numbers_copies: whether equal row keys get their sides by their order in the file.
        group_source: the column or pattern that names the groups; "" without groups.
        has_serial_groups: see ``are_serial_numbers``.
        has_declared_groups: whether the groups are the dataset's ``id``, whose values the site promises to keep.
        has_validation_file: whether the validation set comes from a separate file or directory.
        uses_fallback: whether the study splits by group, but this site has no group column.
        shortage: what the cohort of an evaluation lacks; None if it meets the minimum counts.
    """

    training: SampleKeys
    validation: SampleKeys
    other_training: SampleKeys | None = None
    other_validation: SampleKeys | None = None
    unused: Keys | None = None
    outside_cohort: SampleKeys | None = None
    columns: tuple[str, ...] = ()
    numbers_copies: bool = False
    group_source: str = ""
    has_serial_groups: bool = False
    has_declared_groups: bool = False
    has_validation_file: bool = False
    uses_fallback: bool = False
    shortage: SmallCohortError | None = None
    selections: tuple[Selection, ...] = ()


def are_serial_numbers(names: Iterable[str]) -> bool:
    """Return whether IDs are numbered with few gaps, so that another export may give them to other people."""
    numbers = set()
    for name in filter(None, names):
        match = _NUMBERED_NAME.fullmatch(name)
        if match is None:
            return False
        numbers.add(int(match[1]))
    return bool(numbers) and max(numbers) - min(numbers) < 2 * len(numbers)
