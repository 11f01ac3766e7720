"""Writes the ``node.toml`` of a node that joins with a cluster file."""

import contextlib
import copy
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.common.toml_text import Value, format_key, format_value
from appliance.config.template import HEADER, render_nested_table, render_pairs

KeyPath = tuple[str, ...]
_COMMENTS = {
    "cluster": "# The cluster file lists the members. This node's keys are in pki/member.",
    "studies": "# Studies that may use this site's data: only those that the operator approves (ask), or all.",
    "data": "# A dataset: the name that studies use for it, and its location at this site.",
}
_TABLE_HEADER = re.compile(r"(?m)^[ \t]*\[.*\n")
_INLINE_TABLE_START = re.compile(r"\{")
_SCALAR_PATTERN = r"""("[^"\n]*"|'[^'\n]*'|\w+)"""
"""A TOML value that is a quoted string or a single word."""


def render_document(content: Mapping[str, Any]) -> str:
    """Render a parsed configuration as commented TOML."""
    top_level = {key: value for key, value in content.items() if not isinstance(value, dict)}
    text = HEADER + render_pairs(top_level)

    for name, table in content.items():
        if not isinstance(table, dict):
            continue
        if name == "data":
            tables = {f"data.{format_key(dataset)}": fields for dataset, fields in table.items()}
        else:
            tables = {name: table}

        for header, fields in tables.items():
            if name in _COMMENTS:
                text += f"\n{_COMMENTS[name]}"
            text += render_nested_table(header, fields)
    return text


def with_values(content: Mapping[str, Any], values: Mapping[KeyPath, Value]) -> dict[str, Any]:
    """Return a copy of a parsed configuration in which some keys are set."""
    result = copy.deepcopy(dict(content))
    for key_path, value in values.items():
        *tables, key = key_path
        table = result
        for name in tables:
            table = table.setdefault(name, {})
            if not isinstance(table, dict):
                raise OperatorError(f"{name} in node.toml must be a table")
        table[key] = value
    return result


def edit_document(text: str, values: Mapping[KeyPath, Value], path: Path) -> str:
    """Set keys in a TOML document, and keep its comments and layout. Raises OperatorError."""
    for key, value in values.items():
        text = _set_key(text, key, value, path)
    return text


def _set_key(text: str, key: KeyPath, value: Value, path: Path) -> str:
    """Return the first edit of the document that sets the key, and changes nothing else. Raises OperatorError."""
    expected = with_values(tomllib.loads(text), {key: value})
    for edited in _edits(text, key, value):
        if _parses_to(edited, expected):
            return edited

    dotted_key = ".".join(key)
    raise OperatorError(f"{path}: set {dotted_key} = {format_value(value)} in it, and run this again")


def _edits(text: str, key: KeyPath, value: Value) -> list[str]:
    """Return candidate edits. TOML has many spellings of a table, so the parser decides which edit is right."""
    *tables, name = map(format_key, key)
    pair = f"{name} = {format_value(value)}"
    edits = [text]  # the key may have this value already

    # Replace an assignment to a key of this name.
    assignment_pattern = rf"(?m)\b{re.escape(name)}[ \t]*=[ \t]*{_SCALAR_PATTERN}"
    for assignment in re.finditer(assignment_pattern, text):
        start, end = assignment.span()
        edits.append(text[:start] + pair + text[end:])

    # Add the key below a table's header.
    for header in _TABLE_HEADER.finditer(text):
        end = header.end()
        edits.append(text[:end] + f"{pair}\n" + text[end:])

    # Add a new table at the end, or a dotted key at the start.
    table_name = ".".join(tables)
    edits.append(f"{text}\n[{table_name}]\n{pair}\n")
    dotted_pair = ".".join([*tables, pair])
    edits.append(f"{dotted_pair}\n{text}")

    # Add the key to an inline table.
    for brace in _INLINE_TABLE_START.finditer(text):
        end = brace.end()
        edits.append(text[:end] + f" {pair}," + text[end:])
    return edits


def _parses_to(text: str, expected: Mapping[str, Any]) -> bool:
    with contextlib.suppress(tomllib.TOMLDecodeError):
        return tomllib.loads(text) == expected
    return False
