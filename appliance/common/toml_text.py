"""Formats TOML's keys and values on one line, for generated files and for the settings that messages advise."""

from collections.abc import Sequence
from typing import Protocol

from appliance.common.invisible_characters import is_visible


class _Path(Protocol):
    def __fspath__(self) -> str: ...


Value = str | int | float | bool | _Path | tuple[str, ...] | list["Value"] | dict[str, "Value"]


def format_setting(key: str | Sequence[str], value: Value) -> str:
    """Return ``key = value``. A sequence has the parts of a dotted key."""
    parts = [key] if isinstance(key, str) else key
    return f"{format_key(*parts)} = {format_value(value)}"


def format_key(*parts: str) -> str:
    """Return a key, or a dotted key of several parts. A part is quoted unless it is a valid bare key."""
    import tomlkit  # noqa: PLC0415 - most commands write no TOML

    return _escape_invisible(tomlkit.key(parts).as_string())


def format_value(value: Value) -> str:
    """Return a value, with dictionaries as inline tables."""
    import tomlkit  # noqa: PLC0415 - most commands write no TOML

    # tomlkit's own arrays take quadratic time, and a study can list thousands of columns.
    if isinstance(value, tuple | list):
        items = ", ".join(map(format_value, value))
        return f"[{items}]"
    if isinstance(value, dict):
        settings = ", ".join(format_setting(key, item) for key, item in value.items())
        return f"{{{settings}}}"

    scalar = value if isinstance(value, int | float) else str(value)
    return _escape_invisible(tomlkit.item(scalar).as_string())


def _escape_invisible(toml: str) -> str:
    """Escape the characters that TOML allows in a string, but that a reviewer can't see or a terminal would obey."""
    if is_visible(toml):
        return toml
    return "".join(char if is_visible(char) else f"\\U{ord(char):08x}" for char in toml)
