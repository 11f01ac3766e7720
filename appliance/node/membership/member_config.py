"""Writes the ``node.toml`` of a node that joins with a cluster file."""

import contextlib
import copy
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from appliance.common.errors import OperatorError
from appliance.config.template import HEADER, Value, format_key, format_value, render_nested_table, render_pairs

KeyPath = tuple[str, ...]
_COMMENTS = {
    "cluster": "# The cluster file lists the members. This node's keys are in pki/member.",
    "studies": "# Studies that may use this site's data: only those that the operator approves (ask), or all.",
    "data": "# A dataset: the name that studies use for it, and its location at this site.",
}


def render_document(content: Mapping[str, Any]) -> str:
    """Render a parsed configuration as commented TOML."""
    text = HEADER + render_pairs({key: value for key, value in content.items() if not isinstance(value, dict)})
    for name, table in content.items():
        if isinstance(table, dict):
            tables = (
                {f"data.{format_key(key)}": each for key, each in table.items()} if name == "data" else {name: table}
            )
            for header, fields in tables.items():
                text += (f"\n{_COMMENTS[name]}" if name in _COMMENTS else "") + render_nested_table(header, fields)
    return text


def with_values(content: Mapping[str, Any], values: Mapping[KeyPath, Value]) -> dict[str, Any]:
    """Return a copy of a parsed configuration in which some keys are set."""
    result = copy.deepcopy(dict(content))
    for (*tables, key), value in values.items():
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
        expected = with_values(tomllib.loads(text), {key: value})
        edited = next((each for each in _edits(text, key, value) if _parses_to(each, expected)), None)
        if edited is None:
            raise OperatorError(f"{path}: set {'.'.join(key)} = {format_value(value)} in it, and run this again")
        text = edited
    return text


def _edits(text: str, key: KeyPath, value: Value) -> list[str]:
    """Return candidate edits. TOML has many spellings of a table, so the parser decides which one is right."""
    *tables, name = map(format_key, key)
    pair = f"{name} = {format_value(value)}"
    assignments = re.finditer(rf"""(?m)\b{re.escape(name)}[ \t]*=[ \t]*("[^"\n]*"|'[^'\n]*'|\w+)""", text)
    headers = re.finditer(r"(?m)^[ \t]*\[.*\n", text)
    return [
        text,
        *(text[: found.start()] + pair + text[found.end() :] for found in assignments),
        *(f"{text[: found.end()]}{pair}\n{text[found.end() :]}" for found in headers),
        f"{text}\n[{'.'.join(tables)}]\n{pair}\n",
        f"{'.'.join([*tables, pair])}\n{text}",
        *(f"{text[: found.end()]} {pair},{text[found.end() :]}" for found in re.finditer(r"\{", text)),
    ]


def _parses_to(text: str, expected: Mapping[str, Any]) -> bool:
    with contextlib.suppress(tomllib.TOMLDecodeError):
        return tomllib.loads(text) == expected
    return False
