"""Configuration reload: splits changes into those that apply immediately and those that need a restart. No I/O."""

from dataclasses import dataclass

import msgspec

from appliance.config.config import Config

RELOADABLE_KEYS: dict[str, frozenset[str]] = {
    "logging": frozenset({"level"}),
    "trainer": frozenset({"hours"}),
}
"""Keys that take effect without a restart, by section: ``level`` from the next log line, ``hours`` immediately."""


@dataclass(frozen=True, slots=True)
class ReloadResult:
    """Result of reloading the configuration file.

    Attributes:
        config: the effective configuration: the old one with the new values of ``RELOADABLE_KEYS``.
        applied: descriptions of the applied changes, in the form "section.key: old -> new".
        needs_restart: all other changed keys, which take effect at the next restart.
    """

    config: Config
    applied: list[str]
    needs_restart: list[str]


def merge_reloadable(old: Config, new: Config) -> ReloadResult:
    """Compare the running configuration with the new one, and apply the changes to reloadable keys."""
    applied, needs_restart, sections = [], [], {}
    for name in old.__struct_fields__:
        before, after = getattr(old, name), getattr(new, name)
        if before == after:
            continue
        if not isinstance(before, msgspec.Struct):
            needs_restart.append(name)
            continue
        changed = [key for key in before.__struct_fields__ if getattr(before, key) != getattr(after, key)]
        reloadable = [key for key in changed if key in RELOADABLE_KEYS.get(name, ())]
        sections[name] = msgspec.structs.replace(before, **{key: getattr(after, key) for key in reloadable})
        applied += [
            f"{name}.{key}: {_format_value(getattr(before, key))} -> {_format_value(getattr(after, key))}"
            for key in reloadable
        ]
        needs_restart += [f"{name}.{key}" for key in changed if key not in reloadable]
    return ReloadResult(msgspec.structs.replace(old, **sections), applied, needs_restart)


def _format_value(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(str, value)) or "none"
    return "the default" if value is None else str(value)
