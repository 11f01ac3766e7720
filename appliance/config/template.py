"""Renders a configuration as commented TOML, with the keys that an operator needs to know or may want to change."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec import UNSET, Struct

from appliance.common.settings import Member
from appliance.config.config import Config

Value = str | int | float | bool | Path | tuple[str, ...] | list["Value"] | dict[str, "Value"]

_HEAD = """\
# p2pfl-node configuration. Relative paths are relative to this file. Unknown keys are errors.
# Validate it with: p2pfl-node check --config node.toml
"""
_COMMENTS = {
    "cluster": "All cluster members, including this node. Must be the same on every node.",
    "identity": "The private key must be readable by its owner only (mode 0600).",
    "studies": "Studies that may use this site's data: only those that the operator approves (ask), or all.",
    "trainer": "Resource limits and training hours for this machine.",
    "rounds": "A round opens every interval_s, and closes when all live sites have sent updates, or at deadline_s.",
    "models": "Retention of committed models. p2pfl-node model can list, export and roll back to them.",
    "consensus": "A leader serves for period_s, then transfers leadership.",
    "operator": "The console and the read-only API, on this machine's loopback address.",
}
_DATA = "# A dataset: the name that studies use for it, and its location at this site.\n"


def render(config: Config) -> str:
    """Render a configuration as TOML that parses to the same configuration."""
    members = config.cluster.members
    parts = [
        _HEAD,
        lines({"node": config.node, "state": config.state}),
        _table("cluster", {"name": config.cluster.name, **_cluster_options(config)}),
        "".join(f"\n[cluster.members.{_key(name)}]\n{lines(_place(member))}" for name, member in members.items()),
        _table("identity", _fields(config.identity)),
        section("studies", config.studies, shown=("accept",)),
        "".join(f"\n{_DATA}[data.{_key(name)}]\n{lines(_fields(data))}" for name, data in config.data.items()),
        section("trainer", config.trainer),
        section("models", config.models),
        section("consensus", config.consensus, shown=("period_s",)),
        section("envelopes", config.envelopes),
        _table("operator", _fields(config.operator)),
        section("logging", config.logging),
    ]
    return "".join(parts)


def _place(member: Member) -> dict[str, Value]:
    fields = _fields(member)
    if member.consensus_port == Member(member.host).consensus_port:
        del fields["consensus_port"]
    return fields


def section(name: str, content: Struct, shown: tuple[str, ...] = ()) -> str:
    """Render a table with the non-default keys and those in ``always_show``. Return "" if there are none."""
    defaults = type(content)()
    fields = {key: value for key, value in _fields(content).items() if key in shown or value != getattr(defaults, key)}
    return _table(name, fields) if fields else ""


def _cluster_options(config: Config) -> "dict[str, Value]":
    options: dict[str, Value] = {"join": True} if config.cluster.join else {}
    return options if config.cluster.protocol == 1 else {**options, "protocol": config.cluster.protocol}


def _table(name: str, fields: Mapping[str, Value]) -> str:
    comment = f"# {_COMMENTS[name]}\n" if name in _COMMENTS else ""
    return f"\n{comment}[{name}]\n{lines(fields)}"


def _fields(section: Struct) -> dict[str, Value]:
    """Return a section's fields, omitting None and unset values: TOML has no null."""
    values = {key: getattr(section, key) for key in section.__struct_fields__}
    return {key: value for key, value in values.items() if value is not None and value is not UNSET}


def lines(fields: Mapping[str, Value]) -> str:
    """Render ``key = value`` lines."""
    return "".join(f"{_key(key)} = {_value(value)}\n" for key, value in fields.items())


def tables(place: str, content: Mapping[str, Any]) -> str:
    """Render a nested table. Subtables that contain tables get their own header, to keep lines short."""
    inner = {
        key: value
        for key, value in content.items()
        if isinstance(value, dict) and any(isinstance(each, dict) for each in value.values())
    }
    rest = {key: value for key, value in content.items() if key not in inner}
    return f"\n[{place}]\n{lines(rest)}" + "".join(tables(f"{place}.{_key(key)}", inner[key]) for key in inner)


def _key(name: str) -> str:
    """Quote a key unless it is a valid bare key. An unquoted dot, for example, would denote a subtable."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _value(name)


def _value(value: Value) -> str:
    if isinstance(value, str | Path):
        escaped = "".join(
            char if char.isprintable() and char not in '"\\' else f"\\U{ord(char):08x}" for char in str(value)
        )
        return f'"{escaped}"'
    if isinstance(value, tuple | list):
        return f"[{', '.join(map(_value, value))}]"
    if isinstance(value, dict):
        return f"{{{', '.join(f'{_key(key)} = {_value(inner)}' for key, inner in value.items())}}}"
    return str(value).lower() if isinstance(value, bool) else repr(value)
