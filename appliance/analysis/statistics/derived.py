"""Columns that a study derives from a site's. They are declared, and no expression is evaluated."""

import itertools
from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, Any, Literal

import numpy as np
from msgspec import UNSET, Meta, UnsetType
from numpy.typing import NDArray

from appliance.analysis.statistics.conditions import Value, format_value, is_value_list, to_number
from appliance.protocol.settings import Section

_TRANSFORMS = {"log": np.log, "log2": np.log2, "log10": np.log10, "sqrt": np.sqrt, "square": np.square}


class Derived(Section, frozen=True):
    """Either the number ``transform((of - minus) / per)``, which ``cuts`` makes a category, or merged values of ``of``.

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
        return not (self.minus is None and self.per is None and self.transform is UNSET)

    @property
    def values(self) -> list[Value]:
        """The values of a category; empty for a number."""
        if self.merge:
            return [*(self.names or (each[0] if len(each) == 1 else _either(each) for each in self.merge))]
        if not self.cuts:
            return []
        between = (f"{low} to <{high}" for low, high in itertools.pairwise(self.cuts))
        return [*(self.names or (f"below {self.cuts[0]}", *between, f"from {self.cuts[-1]}"))]

    def describe(self) -> str:
        text = self.of if self.minus is None else f"{self.of} - {self.minus}"
        if self.per is not None:
            text = f"{text if self.minus is None else f'({text})'} / {self.per:.10g}"
        text = f"{self.transform}({text})" if self.transform else text
        if self.merge:
            return f"{text} in the groups {'; '.join(map(_either, self.merge))}"
        return f"{text} cut at {', '.join(map(str, self.cuts))}" if self.cuts else text

    def errors(self, numbers: Collection[str], categories: Mapping[str, list[Value]]) -> Iterator[str]:
        """Yield the errors, given the declared columns and the values that the study selects."""
        if self.merge:
            listed = [value for group in self.merge for value in group]
            if self.is_computed or self.cuts:
                yield "merge: can't be combined with minus, per, transform or cuts"
            if self.of not in categories:
                yield f"of: {self.of} must be in categories, to merge its values"
            if not all(map(is_value_list, self.merge)) or any(listed.count(each) != 1 for each in categories[self.of]):
                yield f"merge: must list each value of {self.of} once, in groups such as [[0], [1], [2, 3]]"
        elif not (self.is_computed or self.cuts):
            yield "of: needs minus, per, transform, cuts or merge"
        elif missing := [column for column in self.sources if column not in numbers]:
            yield f"{'of' if missing[0] == self.of else 'minus'}: {missing[0]} must be in numbers"
        if self.minus == self.of:
            yield "minus: must be another column than of"
        cuts = [-np.inf, *map(to_number, self.cuts or ())]
        if not all(low < high for low, high in itertools.pairwise(cuts)):
            yield "cuts: must be numbers, or dates in quotes, in ascending order"
        if self.is_computed and any(isinstance(each, str) for each in self.cuts or ()):
            yield "cuts: must be numbers, because minus, per and transform give a number"
        if self.names is not None and len(self.names) != (
            groups := len(self.merge or ()) or (len(cuts) > 1) * len(cuts)
        ):
            yield f"names: must have one name for each of the {groups} groups of cuts or merge"

    def number(self, arrays: Mapping[str, NDArray[Any]]) -> NDArray[np.float64]:
        """Return the number before any cuts. It is NaN or infinite where it is undefined."""
        values = arrays[self.of] if self.minus is None else arrays[self.of] - arrays[self.minus]
        with np.errstate(all="ignore"):
            values = values / (self.per or 1)
            return np.asarray(_TRANSFORMS[self.transform](values) if self.transform else values, np.float64)

    def compute(self, arrays: Mapping[str, NDArray[Any]], categories: Mapping[str, list[Value]]) -> NDArray[Any]:
        """Return the column. A category holds indices into its values, and a missing value has the next index."""
        if merge := self.merge:
            groups = [next((i for i, group in enumerate(merge) if x in group), len(merge)) for x in categories[self.of]]
            return np.asarray(np.array([*groups, len(merge)])[arrays[self.of]])
        values = self.number(arrays)
        if not self.cuts:
            return values
        codes = np.searchsorted([*map(to_number, self.cuts)], values, "right")
        return np.where(np.isnan(values), len(self.cuts) + 1, codes)


def _either(values: list[Value]) -> str:
    return " or ".join(map(format_value, values))
