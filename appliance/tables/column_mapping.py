"""Maps a study's column names and values to a site's, as configured under ``[data.NAME]`` in ``node.toml``."""

import copy
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches

from msgspec import UNSET

from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.toml_text import format_key, format_setting
from appliance.protocol.expectations import Expectation
from appliance.protocol.settings import Data
from appliance.tables.column_units import Conversion, choose_conversion, read_conversions
from appliance.tables.value_matching import CodeList, listed_keys, normalize_value

_MAX_VALUE_CHARS = 30
"""Values in reports are truncated to this many characters."""
_CENSORED = re.compile(r"(?:[<>]=?|[≤≥])\s*(-?\d*[.,]?\d+)")
"""A value beyond a limit, such as <100 in a laboratory's result or >89 for an age."""


class ColumnMapping:
    """The column and value mapping of one dataset. Without a dataset, it is the identity mapping.

    Attributes:
        decimal, date_format: the site's settings for ambiguous numbers and dates; empty if not set.
        sheet: the name of a workbook's sheet; empty for the first sheet.
        encoding: the encoding of a CSV file that is not Unicode; empty if it is not declared.
        hides_few: see ``apply_range``.
        id: the study's name for the declared identifier; empty if the site has none, and None if it does not say.
    """

    def __init__(self, data: Data | None = None) -> None:
        self.has_dataset = data is not None
        self._optional_columns = frozenset[str]()
        self.hides_few = False
        self._expectations: Mapping[str, Expectation] = {}
        self._conversions = {} if data is None else read_conversions(data)

        self.sheet = ""
        self.encoding = ""
        self.decimal = ""
        self.date_format = ""
        columns: Mapping[str, str | bool] = {}
        values: Mapping[str, Mapping[str, object]] = {}
        if data is not None:
            self.sheet = data.sheet or ""
            self.encoding = data.encoding or ""
            self.decimal = data.decimal or ""
            self.date_format = data.date_format or ""
            columns = data.columns or {}
            values = data.values or {}

        self._site_names = {normalize_value(name): local for name, local in columns.items()}
        self._study_names = {normalize_value(str(local)): name for name, local in columns.items() if local}

        self.id: str | None = None
        if data is not None and data.id is not UNSET:
            self.id = self.name_in_study(data.id) if isinstance(data.id, str) else ""

        self._values_by_spelling = {normalize_value(name): codes for name, codes in values.items()}
        self._values_by_code: dict[str, dict[str, str]] = {}
        for name, codes in self._values_by_spelling.items():
            self._values_by_code[name] = {
                normalize_value(code): str(study_value) for code, study_value in codes.items()
            }
        self._codes = {name: CodeList(codes) for name, codes in self._values_by_code.items()}

    def with_optional(self, columns: Iterable[str]) -> "ColumnMapping":
        """Return a copy for a study that lets a file lack these columns."""
        result = copy.copy(self)
        result._optional_columns = frozenset(columns)
        return result

    def with_expectations(self, expectations: Mapping[str, Expectation], *, hides_few: bool) -> "ColumnMapping":
        """Return a copy with the units and ranges of a study."""
        result = copy.copy(self)
        result._expectations = expectations
        result.hides_few = hides_few
        return result

    def expectation(self, column: str) -> Expectation:
        """Return what the study states about a column, which may be nothing."""
        return self._expectations.get(column, Expectation())

    def conversions(self, column: str) -> Mapping[str, Conversion]:
        """Return this site's conversions of a column, by the unit that they give."""
        return self._conversions.get(normalize_value(column), {})

    def conversion(self, column: str) -> Conversion | None:
        """See ``choose_conversion``."""
        return choose_conversion(column, self.expectation(column), self.conversions(column))

    def describe_units(self) -> Iterator[str]:
        """Yield a line for each column with a unit or a range, and say whether this site converts it."""
        for column, expectation in sorted(self._expectations.items()):
            if self.name_at_site(column) is None:
                continue

            line = f"{escape_unprintable(column)}: expected {expectation.describe()}"
            if conversion := self.conversion(column):
                line += f"; read as {conversion.describe()}"
            elif expectation.unit and not expectation.is_date:
                line += "; not converted"
            yield line

    def is_id(self, column: str) -> bool:
        """Return whether a study's column is the declared identifier."""
        return bool(self.id) and normalize_value(self.name_in_study(column)) == normalize_value(self.id or "")

    def may_lack(self, column: str) -> bool:
        """Return whether a file may lack a study column: the column is optional, and node.toml does not map it."""
        return column in self._optional_columns and normalize_value(column) not in self._site_names

    def name_at_site(self, column: str) -> str | None:
        """Return this site's name for a study column, or None if node.toml declares the column absent."""
        local = self._site_names.get(normalize_value(column), column)
        return str(local) if local else None

    def name_in_study(self, local: str) -> str:
        """Return the study's name for a column of this site."""
        return self._study_names.get(normalize_value(local), local)

    def value_map(self, column: str) -> Mapping[str, str]:
        """Return the mapping from this site's normalized codes in a column to the study's values."""
        return self._values_by_code.get(normalize_value(column), {})

    def translate(self, column: str, cells: list[str]) -> list[str | None]:
        """Return the study's value for each cell of a column; None for a cell that is not mapped."""
        key = normalize_value(column)
        if key not in self._values_by_code:
            return [None] * len(cells)

        exact = self._values_by_spelling[key]
        translated: list[str | None] = [None] * len(cells)
        for index, cell in enumerate(cells):
            code = self._codes[key].find(normalize_value(cell))
            if code is not None:
                # An entry with the cell's exact spelling takes precedence.
                value = exact.get(cell.strip(), self._values_by_code[key][code])
                translated[index] = str(value)
        return translated

    def unused_entries(self, has_column: Callable[[str], bool], optional: str = "") -> Iterator[str]:
        """Yield a warning for each entry that names no column of a file. The column ``optional`` is skipped."""
        skipped = normalize_value(optional)
        for name, local in self._site_names.items():
            if local and name != skipped and not has_column(str(local)):
                yield escape_unprintable(f"columns.{name} in node.toml has no effect: the table has no column {local}")

        entries = [("values", name) for name in self._values_by_code]
        entries += [("scale", name) for name in self._conversions]
        for key, name in entries:
            if name == skipped or name in self._site_names:
                continue
            if name in self._study_names:
                problem = f"use the study's name of the column, {key}.{self._study_names[name]}"
            elif not has_column(name):
                problem = f"the table has no column {name}"
            else:
                continue
            yield escape_unprintable(f"{key}.{name} in node.toml has no effect: {problem}")


def value_mapping_hint(column: str, value: str, listed: Sequence[str], found: Collection[str]) -> str:
    """Return a hint on mapping an unexpected value in node.toml.

    It suggests none of the normalized values ``found`` at this site, because that would merge two of its values.
    """
    unused = [text for text, key in zip(listed, listed_keys(listed), strict=True) if key not in found]
    similar = get_close_matches(value, unused, n=1)
    suggestion = similar[0] if similar else "..."
    example = format_setting(("values", column), {value[:_MAX_VALUE_CHARS]: suggestion[:_MAX_VALUE_CHARS]})
    return f"If this site uses different codes for the listed values, map them in node.toml, under this data: {example}"


def censored_value_hint(column: str, cell: str) -> str:
    """Return a hint on mapping a cell such as <100 to a number; "" for any other cell."""
    match = _CENSORED.fullmatch(cell)
    if match is None:
        return ""

    example = f"{format_key('values', column)} = {{{format_key(cell)} = NUMBER}}"
    limit = match[1]
    return escape_unprintable(
        f"Reading it as missing would drop the extreme rows, so agree with the other sites on a number, such as "
        f"{limit}, and set it in node.toml, under this data: {example}"
    )


def truncate_value(value: str) -> str:
    """Return the beginning of a value, escaped for a report."""
    return escape_unprintable(value[:_MAX_VALUE_CHARS])
