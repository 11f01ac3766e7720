"""Columns that a study derives from a site's columns. They are declared, and no expression is evaluated."""

import itertools
from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, Any, Literal

import numpy as np
from msgspec import UNSET, Meta, UnsetType
from numpy.typing import NDArray

from appliance.analysis.statistics.conditions import Value, format_value, is_local_time, is_value_list, to_number
from appliance.protocol.settings import Section

_TRANSFORMS = {"log": np.log, "log2": np.log2, "log10": np.log10, "sqrt": np.sqrt, "square": np.square}


class Derived(Section, frozen=True):
    """The definition of a derived column.

    With ``merge``, the column is a category that groups the values of ``of``. Otherwise the column is the number
    ``transform((of - minus) / per)``, or with ``cuts`` a category of that number's ranges.

    Attributes:
        cuts: the lower bounds of all groups but the first.
        merge: the values of each group.
        names: the groups' names.
    """

    of: str
    minus: str | None = None
    per: Annotated[float, Meta(ge=1e-20, le=1e20)] | None = None
    transform: Literal["log", "log2", "log10", "sqrt", "square"] | UnsetType = UNSET
    cuts: Annotated[list[Any], Meta(min_length=1)] | None = None
    merge: Annotated[list[list[Any]], Meta(min_length=2)] | None = None
    names: list[str] | None = None

    @property
    def sources(self) -> tuple[str, ...]:
        return (self.of,) if self.minus is None else (self.of, self.minus)

    @property
    def is_computed(self) -> bool:
        """Whether any arithmetic is applied to the column ``of``."""
        return self.minus is not None or self.per is not None or self.transform is not UNSET

    @property
    def values(self) -> list[Value]:
        """The values of a category; empty for a number."""
        default_names = self._default_names()
        if default_names and self.names:
            return list(self.names)
        return default_names

    def _default_names(self) -> list[Value]:
        """Return a name for each group of ``merge`` or ``cuts``; empty for a number."""
        if self.merge:
            return [_group_name(group) for group in self.merge]
        if not self.cuts:
            return []

        between = [f"{low} to <{high}" for low, high in itertools.pairwise(self.cuts)]
        return [f"below {self.cuts[0]}", *between, f"from {self.cuts[-1]}"]

    def describe(self) -> str:
        text = self.of
        if self.minus is not None:
            text = f"{text} - {self.minus}"
        if self.per is not None:
            numerator = text if self.minus is None else f"({text})"
            text = f"{numerator} / {self.per:.10g}"
        if self.transform:
            text = f"{self.transform}({text})"

        if self.merge:
            groups = "; ".join(_join_with_or(group) for group in self.merge)
            return f"{text} in the groups {groups}"
        if self.cuts:
            cuts = ", ".join(str(cut) for cut in self.cuts)
            return f"{text} cut at {cuts}"
        return text

    def errors(self, numbers: Collection[str], categories: Mapping[str, list[Value]]) -> Iterator[str]:
        """Yield the errors, given the declared columns and the values that the study selects.

        The caller must stop at the first error, because each check relies on the earlier checks.
        """
        if self.merge:
            yield from self._merge_errors(self.merge, categories)
        elif not self.is_computed and not self.cuts:
            yield "of: needs minus, per, transform, cuts or merge"
        elif self.of not in numbers:
            yield f"of: {self.of} must be in numbers"
        elif self.minus is not None and self.minus not in numbers:
            yield f"minus: {self.minus} must be in numbers"
        if self.minus == self.of:
            yield "minus: must be another column than of"

        if self.cuts:
            bounds = [-np.inf] + [to_number(cut) for cut in self.cuts]  # an invalid cut is NaN, which is in no order
            if not all(low < high for low, high in itertools.pairwise(bounds)):
                yield "cuts: must be numbers, or dates in quotes, in ascending order"
            if self.is_computed and any(isinstance(cut, str) for cut in self.cuts):
                yield "cuts: must be numbers, because minus, per and transform give a number"

        group_count = len(self._default_names())
        if self.names is not None and len(self.names) != group_count:
            yield f"names: must have one name for each of the {group_count} groups of cuts or merge"

    def _merge_errors(self, groups: list[list[Any]], categories: Mapping[str, list[Value]]) -> Iterator[str]:
        if self.is_computed or self.cuts:
            yield "merge: can't be combined with minus, per, transform or cuts"
        if self.of not in categories:
            yield f"of: {self.of} must be in categories, to merge its values"

        listed = [value for group in groups for value in group]
        are_value_lists = all(is_value_list(group) for group in groups)
        is_partition = are_value_lists and all(listed.count(value) == 1 for value in categories[self.of])
        if not is_partition:
            yield f"merge: must list each value of {self.of} once, in groups such as [[0], [1], [2, 3]]"

    def number(self, arrays: Mapping[str, NDArray[Any]]) -> NDArray[np.float64]:
        """Return the number before any cuts. It is NaN or infinite where it is undefined."""
        values = arrays[self.of]
        if self.minus is not None:
            values = values - arrays[self.minus]

        divisor = self.per or 1
        with np.errstate(all="ignore"):
            values = values / divisor
            if self.transform:
                values = _TRANSFORMS[self.transform](values)
            return np.asarray(values, np.float64)

    def compute(
        self,
        arrays: Mapping[str, NDArray[Any]],
        categories: Mapping[str, list[Value]],
        local_times: Mapping[str, NDArray[np.float64]],
    ) -> NDArray[Any]:
        """Return the column. A category holds indices into its values, and a missing value has the next index."""
        if self.merge:
            group_codes = [_group_code(value, self.merge) for value in categories[self.of]]
            missing_code = len(self.merge)
            new_codes = np.array([*group_codes, missing_code])
            return np.asarray(new_codes[arrays[self.of]])

        values = self.number(arrays)
        if not self.cuts:
            return values

        local_values = local_times.get(self.of, values)
        codes = np.zeros(len(values), np.int64)
        for cut in self.cuts:
            compared = local_values if is_local_time(cut) else values
            codes += compared >= to_number(cut)
        missing_code = len(self.cuts) + 1
        return np.where(np.isnan(values), missing_code, codes)


def _group_code(value: Value, groups: list[list[Value]]) -> int:
    """Return the index of a value's group; the code of a missing value if no group has the value."""
    for code, group in enumerate(groups):
        if value in group:
            return code
    return len(groups)


def _group_name(group: list[Value]) -> Value:
    return group[0] if len(group) == 1 else _join_with_or(group)


def _join_with_or(values: list[Value]) -> str:
    return " or ".join(map(format_value, values))
