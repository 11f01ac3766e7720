"""docs/reference/configuration.md lists exactly the keys of node.toml and of a study file, with their defaults and
choices.
"""

import re
import tomllib
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import msgspec
import pytest

from appliance.config.config import Config
from appliance.protocol.study import Study

PAGE = (Path(__file__).parents[3] / "docs/reference/configuration.md").read_text(encoding="utf-8")
ROW = re.compile(r"\| `(\w+)` \| (.*?) ?\| (.*)")


def _documented(title: str) -> dict[str, tuple[str, str]]:
    """Return the "Default" and "Meaning" columns of one section of the page, by key."""
    by_key, table = {}, ""
    for line in PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0].splitlines():
        if heading := re.fullmatch(r"### `\[(.*)\]`", line):
            table = f"{heading[1]}."
        elif row := ROW.match(line):
            by_key[table + row[1]] = row[2], row[3]
    return by_key


def _keys(struct_type: type[msgspec.Struct], table: str = "") -> dict[str, tuple[Any, tuple[Any, ...]]]:
    """Return each key's default (``msgspec.NODEFAULT`` if it is required) and its allowed values, if enumerated."""
    by_key: dict[str, tuple[Any, tuple[Any, ...]]] = {}
    for field in msgspec.structs.fields(struct_type):
        name = f"{table}{field.name}"
        if _is_table(field.type):
            by_key |= _keys(field.type, f"{name}.")
        elif get_origin(field.type) is dict and _is_table(get_args(field.type)[1]):
            by_key |= _keys(get_args(field.type)[1], f"{name}.NAME.")
        else:
            default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
            by_key[name] = default, get_args(field.type) if get_origin(field.type) is Literal else ()
    return by_key


def _is_table(struct_type: Any) -> bool:
    return isinstance(struct_type, type) and issubclass(struct_type, msgspec.Struct)


@pytest.mark.parametrize(("title", "kind"), [("node.toml", Config), ("A study file", Study)])
def test_docs_list_every_key_with_its_default_and_choices(title: str, kind: type[msgspec.Struct]) -> None:
    documented, keys = _documented(title), _keys(kind)
    assert documented.keys() == keys.keys()
    for key, (default, choices) in keys.items():
        documented_default, meaning = documented[key]
        for choice in choices:
            assert str(choice) in documented_default + meaning, key
        if default is msgspec.NODEFAULT:
            assert documented_default == "", key
        elif default is None or default is msgspec.UNSET:
            assert documented_default, key
            assert not documented_default.startswith("`"), key
        else:
            plain = msgspec.json.decode(msgspec.json.encode(default, enc_hook=str))
            assert tomllib.loads(f"it = {documented_default.strip('`')}")["it"] == plain, key
