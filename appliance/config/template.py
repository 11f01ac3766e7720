"""Renders a configuration as commented TOML, with the keys that an operator needs to know or may want to change."""

from collections.abc import Mapping
from typing import Any

from msgspec import UNSET, Struct
from msgspec.structs import asdict

from appliance.common.toml_text import Value, format_key, format_value
from appliance.config.config import Config
from appliance.protocol.settings import Cluster, Data, Member

HEADER = """\
# p2pfl-node configuration. Relative paths are relative to this file. Unknown keys are errors.
# Validate it with: p2pfl-node check --config node.toml
"""
_SECTION_COMMENTS = {
    "cluster": "All cluster members, including this node. Must be the same on every node.",
    "identity": "The private key must be readable by its owner only (mode 0600).",
    "studies": "Studies that may use this site's data: only those that the operator approves (ask), or all.",
    "trainer": "Resource limits and training hours for this machine.",
    "rounds": "A round opens every interval_s, and closes once all its sites have reported, or at deadline_s.",
    "models": "Retention of committed models. p2pfl-node model can list, export and roll back to them.",
    "consensus": "A leader serves for period_s, then transfers leadership.",
    "operator": "The console and the read-only API, on this machine's loopback address.",
}
_DATA_COMMENT = "# A dataset: the name that studies use for it, and its location at this site.\n"


def render(config: Config) -> str:
    """Render a configuration as TOML that parses to the same configuration."""
    parts = [
        HEADER,
        render_pairs({"node": config.node, "state": config.state}),
        _render_table("cluster", _cluster_fields(config.cluster)),
        "".join(_render_member(name, member) for name, member in config.cluster.members.items()),
        _render_table("identity", _fields(config.identity)),
        render_section("studies", config.studies, always_show=("accept",)),
        "".join(_render_dataset(name, data) for name, data in config.data.items()),
        render_section("network", config.network),
        render_section("trainer", config.trainer),
        render_section("models", config.models),
        render_section("consensus", config.consensus, always_show=("period_s",)),
        render_section("envelopes", config.envelopes),
        _render_table("operator", _fields(config.operator)),
        render_section("logging", config.logging),
    ]
    return "".join(parts)


def _render_member(name: str, member: Member) -> str:
    fields = _fields(member)
    defaults = Member(host=member.host)
    if member.consensus_port == defaults.consensus_port:
        del fields["consensus_port"]
    return f"\n[cluster.members.{format_key(name)}]\n{render_pairs(fields)}"


def _render_dataset(name: str, data: Data) -> str:
    if data.is_plain_directory:  # the defaults describe the bundled digits, and would mislead
        fields = {key: value for key, value in _fields(data).items() if value != getattr(Data(), key)}
    else:
        fields = _fields(data)
    pairs = render_pairs(fields)
    return f"\n{_DATA_COMMENT}[data.{format_key(name)}]\n{pairs}"


def render_section(name: str, content: Struct, always_show: tuple[str, ...] = (), *, has_comment: bool = True) -> str:
    """Render a table with the non-default keys and the keys in ``always_show``. Return "" if there are no keys."""
    section_type = type(content)
    defaults = asdict(section_type())

    fields = {}
    for key, value in _fields(content).items():
        if key in always_show or value != defaults[key]:
            fields[key] = value

    if not fields:
        return ""
    return _render_table(name, fields, has_comment=has_comment)


def _cluster_fields(cluster: Cluster) -> dict[str, Value]:
    fields: dict[str, Value] = {"name": cluster.name}
    if cluster.join:
        fields["join"] = True
    return fields


def _render_table(name: str, fields: Mapping[str, Value], *, has_comment: bool = True) -> str:
    comment = ""
    if has_comment and name in _SECTION_COMMENTS:
        comment = f"# {_SECTION_COMMENTS[name]}\n"
    return f"\n{comment}[{name}]\n{render_pairs(fields)}"


def _fields(section: Struct) -> dict[str, Value]:
    """Return a section's fields, omitting None and unset values: TOML has no null."""
    values = asdict(section)
    return {key: value for key, value in values.items() if value is not None and value is not UNSET}


def render_pairs(fields: Mapping[str, Value]) -> str:
    """Render ``key = value`` lines."""
    return "".join(f"{format_key(key)} = {_format_lines(value)}\n" for key, value in fields.items())


def _format_lines(value: Value) -> str:
    """Render a value. Each table in a list gets its own line."""
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        lines = "".join(f"    {format_value(item)},\n" for item in value)
        return f"[\n{lines}]"
    return format_value(value)


def render_nested_table(header: str, content: Mapping[str, Any]) -> str:
    """Render a nested table. Subtables that contain tables get their own header, to keep lines short."""
    subtables = {}
    inline = {}
    for key, value in content.items():
        contains_tables = isinstance(value, dict) and any(isinstance(item, dict) for item in value.values())
        if contains_tables:
            subtables[key] = value
        else:
            inline[key] = value

    table = f"\n[{header}]\n{render_pairs(inline)}"
    nested = (render_nested_table(f"{header}.{format_key(key)}", subtable) for key, subtable in subtables.items())
    return table + "".join(nested)
