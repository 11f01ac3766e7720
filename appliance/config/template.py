"""Writes a configuration as a TOML file for people, with the keys that an operator must know or may want to change."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec import UNSET, Struct

from appliance.common.settings import Member
from appliance.config.config import Config

Value = str | int | float | bool | Path | tuple[str, ...] | list["Value"] | dict[str, "Value"]

_HEAD = """\
# A node of p2pfl-node. Relative paths are relative to this file. Unknown keys are errors.
# Check it with: p2pfl-node check --config node.toml
"""
_COMMENTS = {
    "cluster": "The whole cluster, this node included; the same on every node.",
    "identity": "The private key must be readable by its owner only (mode 0600).",
    "studies": "Which studies may use this site's data: those that its operator approves (ask), or all.",
    "trainer": "What training may take of this machine, and when.",
    "rounds": "A round opens every interval_s, and closes when all live sites have delivered, or at deadline_s.",
    "models": "Which committed models stay on disk: p2pfl-node model can list, export and go back to them.",
    "consensus": "One node leads for period_s, then hands over.",
    "operator": "The console and what may be read, on this machine's loopback address.",
}
_DATA = "# What studies call this data, and where this site's part of it lies.\n"


def render(config: Config) -> str:
    """Return the file's text; reading it gives the same configuration."""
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
    """Return a table with the keys that differ from their defaults, and those in ``shown``. The table may be empty."""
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
    """Return a section's keys and values, without those that are None: TOML has no null."""
    values = {key: getattr(section, key) for key in section.__struct_fields__}
    return {key: value for key, value in values.items() if value is not None and value is not UNSET}


def lines(fields: Mapping[str, Value]) -> str:
    """Return keys and values as TOML lines."""
    return "".join(f"{_key(key)} = {_value(value)}\n" for key, value in fields.items())


def tables(place: str, content: Mapping[str, Any]) -> str:
    """Return a table. Inner tables that contain tables get their own header: one line would be too long."""
    inner = {
        key: value
        for key, value in content.items()
        if isinstance(value, dict) and any(isinstance(each, dict) for each in value.values())
    }
    rest = {key: value for key, value in content.items() if key not in inner}
    return f"\n[{place}]\n{lines(rest)}" + "".join(tables(f"{place}.{_key(key)}", inner[key]) for key in inner)


def _key(name: str) -> str:
    """Quote a key if TOML would misread it: a dot, for example, means a table within a table."""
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
