"""Changes keys in the text of a study file, and keeps its comments and its layout."""

from collections.abc import Mapping
from typing import Any

import tomlkit
from tomlkit.items import InlineTable, Table

from appliance.common.toml_text import Value
from appliance.drafting.study_text import pair


def with_keys(
    text: str, section: str, values: Mapping[str, Value | None], notes: Mapping[str, str] | None = None
) -> str:
    """Return a study file with these keys set.

    Args:
        section: the dotted name of a table, which is added if it is missing; empty for the top level.
        values: the value of each key. None removes the key.
        notes: the comments of the keys that are new.
    """
    document = tomlkit.parse(text)
    table: Any = document
    is_inline = False
    is_new = False
    for name in filter(None, section.split(".")):
        is_new = name not in table
        if is_new:
            table[name] = tomlkit.inline_table() if is_inline else tomlkit.table()
        table = table[name]
        is_inline = is_inline or isinstance(table, InlineTable)

    for key, value in values.items():
        if value is None:
            table.pop(key, None)
            continue

        takes_comment = isinstance(table, Table) and not is_inline and key not in table
        note = (notes or {}).get(key, "") if takes_comment else ""
        item: Any = tomlkit.parse(pair(key, value, note)).item(key)
        if is_inline:
            item.trivia.trail = ""
        table[key] = item

    if is_new and not is_inline:
        table.add(tomlkit.nl())  # before the next section
    return document.as_string().rstrip() + "\n"
