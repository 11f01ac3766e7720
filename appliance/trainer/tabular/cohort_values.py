"""Checks the values by which a study's ``where`` selects rows. The texts quote data, so they stay at the site."""

from collections import Counter
from collections.abc import Mapping

from appliance.common.errors import OperatorError
from appliance.common.small_counts import MIN_ROWS
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.toml_text import format_setting
from appliance.tables.column_mapping import truncate_value
from appliance.tables.report_lines import WarningLine, warning_line

_MAX_EXAMPLES = 5


class IdentifierError(OperatorError):
    """An analysis selects rows by a column that identifies persons."""


class RareSelection(str):
    """A warning that a site has few rows or none with a selected value, perhaps because it has another code for it."""

    __slots__ = ()


def find_rare_selection(column: str, selected: Mapping[str, int], left_out: Counter[str]) -> RareSelection | None:
    """Compare the rows of each selected value with the minimum. Other members must not tell few rows from none."""
    rare = [value for value, count in selected.items() if count < MIN_ROWS]
    if not rare:
        return None

    shown = " or ".join(truncate_value(value) for value in rare[:_MAX_EXAMPLES])
    text = f"{escape_unprintable(column)} has fewer than {MIN_ROWS} rows with {shown}, which the study selects"
    if examples := describe_frequent(left_out):
        text += f"; it leaves out {examples}"

    if left_out and 0 in selected.values():
        example = format_setting(("values", column), {"CODE": "VALUE"})
        text += f". If this site has another code for it, map that in node.toml, under this data: {example}"
    return RareSelection(text)


def describe_frequent(counts: Counter[str]) -> str:
    """List the most frequent values with their counts; empty if all values are rare."""
    frequent = [f"{truncate_value(value)} ({count})" for value, count in counts.most_common() if count >= MIN_ROWS]
    if len(frequent) > _MAX_EXAMPLES:
        frequent[_MAX_EXAMPLES:] = ["..."]
    return ", ".join(frequent)


def report_warning(text: str) -> WarningLine:
    """Return a report's line for a table's warning. A ``RareSelection`` counts as a mismatch with the study."""
    if not isinstance(text, RareSelection):
        return warning_line(text)

    line = warning_line(text, "merged-categories")
    line.mismatch = str(text)
    return line
