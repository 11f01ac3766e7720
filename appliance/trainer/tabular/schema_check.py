"""Checks a site's table against a study's schema. The reports quote data, so only the site's operator may see them."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from difflib import get_close_matches

import numpy as np
from numpy.typing import NDArray

from appliance.common.errors import OperatorError
from appliance.common.settings import Data, TaskSettings
from appliance.common.text_sanitizing import shown
from appliance.trainer.tabular.column_mapping import ColumnMapping
from appliance.trainer.tabular.feature_encoder import table_of
from appliance.trainer.tabular.options import Options, parse
from appliance.trainer.tabular.table import Table
from appliance.trainer.tabular.value_matching import is_unknown, plain

_EXAMPLES = 3
_LONGEST = 30
"""Values in reports are truncated to this many characters."""
_MOST_LINES = 20
_FEW = 2


@dataclass(frozen=True, slots=True)
class Match:
    """The result of checking one column against the study's schema.

    Attributes:
        rows: the number of labelled rows.
        matching: the number of those with a value that the study can use.
        unexpected: values that the study does not list, with their counts, most frequent first.
        listed: the values that the study lists; empty if it accepts any.
        is_present: whether this site has the column.
    """

    column: str
    rows: int
    matching: int
    others: tuple[tuple[str, int], ...] = ()
    listed: tuple[str, ...] = ()
    is_here: bool = True

    @property
    def is_poor(self) -> bool:
        """Whether the column is present, but its usable values do not outnumber the unexpected ones."""
        return self.is_here and self.matching <= sum(count for _, count in self.others)

    def __str__(self) -> str:
        if not self.is_here:
            return f"{shown(self.column)}: declared absent in node.toml"
        text = f"{shown(self.column)}: {self.matching} of {self.rows} rows match"
        unknown = sum(count for _, count in self.others)
        if unknown:
            text += (
                f", {unknown} have other values: {_some(f'{_short(value)} ({count})' for value, count in self.others)}"
            )
        if missing := self.rows - self.matching - unknown:
            text += f", {missing} missing"
        return text

    @property
    def advice(self) -> str:
        """The suggested fix for a poor match."""
        if not self.others:
            return "Is this the right file?"
        return f"The study lists {_some(map(_short, self.listed))}. {cure(self.column, self.others[0][0], self.listed)}"


def cure(column: str, value: str, listed: Sequence[str]) -> str:
    """Return a hint on mapping an unexpected value in node.toml."""
    near = get_close_matches(value, listed, n=1)
    example = f'values."{shown(column)}" = {{ "{_short(value)}" = "{_short(near[0]) if near else "..."}" }}'
    return f"If this site uses different codes, map them in node.toml, under this data: {example}"


def matches(table: Table, options: Options) -> Iterator[Match]:
    """Yield a ``ColumnMatch`` for each feature column, ignoring unlabelled rows."""
    chosen = _labelled(table, options)
    rows = int(np.count_nonzero(chosen))
    for name in options.numbers:
        matching = int(np.count_nonzero(~np.isnan(table.numbers(name)[chosen])))
        yield Match(name, rows, matching, is_here=table.has(name))
    for name, wanted in options.categories.items():
        listed = {} if isinstance(wanted, int) else {plain(value): value for value in wanted}
        values, places = table.texts(name, listed)
        matching, others = 0, Counter[str]()
        for value, count in zip(values, np.bincount(places[chosen], minlength=len(values)).tolist(), strict=True):
            if value in listed or (not listed and not is_unknown(value)):
                matching += count
            elif not is_unknown(value):
                others[value] += count
        yield Match(name, rows, matching, tuple(others.most_common()), tuple(listed.values()), table.has(name))


def _labelled(table: Table, options: Options) -> NDArray[np.bool_]:
    """Return a mask of the rows that have a label."""
    if not options.classes:
        return ~np.isnan(table.numbers(options.label))
    classes, (labels, places) = set(map(plain, options.classes)), table.texts(options.label, options.classes)
    return np.array([label in classes or not is_unknown(label) for label in labels])[places]


def described(table: Table, options: Options) -> list[str]:
    """Return the report's lines, worst matches first."""
    found = [*matches(table, options)]
    poor = _doubt(table, options)
    poor += [f"WARNING: {match}. {match.advice}" for match in found if match.is_poor]
    rest = sorted((match for match in found if not match.is_poor), key=lambda match: match.matching)
    lines = [*poor, *map(str, rest)]
    more = len(lines) - _MOST_LINES
    return lines if more <= 1 else [*lines[:_MOST_LINES], f"{more} more columns match as well or better"]


def _doubt(table: Table, options: Options) -> list[str]:
    """Warn if a regression target has so few distinct values that ``classes`` was probably forgotten."""
    if options.classes or len(found := np.unique(table.numbers(options.label)[_labelled(table, options)])) > _FEW:
        return []
    values = ", ".join(f"{value:g}" for value in found)
    return [
        f"WARNING: {shown(options.label)} has only the values {values}. If they are classes, the study must list "
        f"them: classes = [{values}] in task.options"
    ]


def match_report(task: TaskSettings, data: Data | None) -> list[str]:
    """Check this site's table against a study, and return the report's lines; empty unless the task is tabular.

    Reads the whole table.
    """
    if task.name != "tabular" or data is None or data.path is None:
        return []
    try:
        options = parse(task.options)
        return described(table_of(data.path, options, ColumnMapping(data)), options)
    except OperatorError as error:
        return [str(error)]


def _some(texts: Iterable[str]) -> str:
    first = [text for text, _ in zip(texts, range(_EXAMPLES + 1), strict=False)]
    return ", ".join([*first[:_EXAMPLES], "..."] if len(first) > _EXAMPLES else first)


def _short(value: str) -> str:
    return shown(value[:_LONGEST])
