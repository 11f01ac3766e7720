"""Changes keys in the text of a study file, and keeps its comments and its layout."""

import contextlib
import tomllib
from collections.abc import Mapping
from typing import Any

from appliance.common.errors import OperatorError
from appliance.common.toml_text import Value, format_setting
from appliance.drafting.study_text import pair


def with_keys(
    text: str, section: str, values: Mapping[str, Value | None], notes: Mapping[str, str] | None = None
) -> str:
    """Return a study file with these keys set. Raises OperatorError.

    Args:
        section: the dotted name of a table, which is added if it is missing; empty for the top level.
        values: the value of each key. None removes the key.
        notes: the comments of the keys that are new.
    """
    from tomlkit.exceptions import TOMLKitError  # noqa: PLC0415 - most commands edit no study

    path = section.split(".") if section else []
    expected = tomllib.loads(text)
    expected_table = expected
    for name in path:
        expected_table = expected_table.setdefault(name, {})
    for key, value in values.items():
        if value is None:
            expected_table.pop(key, None)
        else:
            expected_table[key] = value

    # Where dotted keys and sections are mixed, tomlkit can write a key into another table.
    with contextlib.suppress(TOMLKitError, tomllib.TOMLDecodeError):
        edited = _edit(text, path, values, notes or {})
        if tomllib.loads(edited) == expected:
            return edited

    settings = [format_setting([*path, key], value) for key, value in values.items() if value is not None]
    remedy = f"set {' and '.join(settings)} in it" if settings else f"remove {' and '.join(values)} from it"
    raise OperatorError("the study file's layout can't be edited", remedy=remedy)


def _edit(text: str, path: list[str], values: Mapping[str, Value | None], notes: Mapping[str, str]) -> str:
    import tomlkit.items  # noqa: PLC0415 - most commands edit no study

    document = tomlkit.parse(text)
    table: Any = document
    is_inline = False
    for name in path:
        if name not in table:
            if not is_inline:
                return _edit(f"{text.rstrip()}\n\n[{'.'.join(path)}]\n", path, values, notes)
            table[name] = tomlkit.inline_table()
        table = table[name]
        is_inline = is_inline or isinstance(table, tomlkit.items.InlineTable)

    for key, value in values.items():
        if value is None:
            table.pop(key, None)
            continue

        takes_comment = isinstance(table, tomlkit.items.Table) and not is_inline and key not in table
        note = notes.get(key, "") if takes_comment else ""
        item: Any = tomlkit.parse(pair(key, value, note)).item(key)
        if is_inline:
            item.trivia.trail = ""
        table[key] = item
    return document.as_string()
