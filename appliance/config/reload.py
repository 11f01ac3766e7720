"""Configuration reload: splits changes into those that apply immediately and those that need a restart. No I/O."""

from collections.abc import Iterator
from dataclasses import dataclass

import msgspec

from appliance.common.ids import Digest, compute_digest
from appliance.config.config import INSTALLED_CODE_DIR, Config
from appliance.protocol.settings import Data

RELOADABLE_KEYS: dict[str, frozenset[str]] = {
    "logging": frozenset({"level"}),
    "trainer": frozenset({"hours"}),
}
"""Keys that take effect without a restart, by section: ``level`` from the next log line, ``hours`` immediately."""


@dataclass(frozen=True, slots=True)
class ReloadResult:
    """Result of reloading the configuration file.

    Attributes:
        config: the running configuration, with the new values of ``[data]`` and ``RELOADABLE_KEYS``.
        applied: descriptions of the applied changes, in the form "section.key: old -> new".
        needs_restart: all other changed keys, which take effect at the next restart.
    """

    config: Config
    applied: list[str]
    needs_restart: list[str]


def merge_reloadable(old: Config, new: Config) -> ReloadResult:
    """Compare the running configuration with the new one, and apply the changes to reloadable keys."""
    applied: list[str] = []
    needs_restart = []
    sections = {}
    new_sections = msgspec.structs.asdict(new)
    for name, old_section in msgspec.structs.asdict(old).items():
        new_section = new_sections[name]
        if old_section == new_section:
            continue
        if name == "data":
            sections[name] = new_section
            applied.extend(_describe_data_changes(old, new))
            continue
        if not isinstance(old_section, msgspec.Struct):
            needs_restart.append(name)
            continue

        reloaded = {}
        for key, before, after in _changed_keys(old_section, new_section):
            has_found_default = before is None and after == INSTALLED_CODE_DIR  # the trainer finds it by itself
            if key in RELOADABLE_KEYS.get(name, ()) or has_found_default:
                reloaded[key] = after
                applied.append(f"{name}.{key}: {_format_value(before)} -> {_format_value(after)}")
            else:
                needs_restart.append(f"{name}.{key}")
        sections[name] = msgspec.structs.replace(old_section, **reloaded)

    config = msgspec.structs.replace(old, **sections)
    return ReloadResult(config=config, applied=applied, needs_restart=needs_restart)


def data_digest(data: Data) -> Digest:
    """Return the digest of a dataset's settings, by which a command notices that they need a reload."""
    return compute_digest(msgspec.json.encode(data, enc_hook=ascii, order="sorted"))


def _describe_data_changes(old: Config, new: Config) -> Iterator[str]:
    """Yield the changed datasets and keys. Values are left out, because they may be secrets or quote the data."""
    for name in sorted({*old.data, *new.data}):
        if name not in old.data:
            yield f"data.{name}: added"
        elif name not in new.data:
            yield f"data.{name}: removed"
        else:
            for key, _, _ in _changed_keys(old.data[name], new.data[name]):
                yield f"data.{name}.{key}: changed"


def _changed_keys(old: msgspec.Struct, new: msgspec.Struct) -> Iterator[tuple[str, object, object]]:
    """Yield each key that differs between two versions of a section, with its old value and its new value."""
    new_values = msgspec.structs.asdict(new)
    for key, old_value in msgspec.structs.asdict(old).items():
        if old_value != new_values[key]:
            yield key, old_value, new_values[key]


def _format_value(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(str, value)) or "none"
    return "the default" if value is None else str(value)
