"""Parses TOML files into typed values. Errors are one sentence that names the key and the allowed values."""

import re
import tomllib
from pathlib import Path
from typing import TypeVar

import msgspec

from appliance.common.config_errors import format_validation_error
from appliance.common.errors import ConfigurationError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.system.socket_auth import permission_hint

T = TypeVar("T")


def read_config_text(path: Path, hint: str = "") -> str:
    """Return a file's text without any byte order mark. Raises ConfigurationError.

    ``hint`` is appended to the message if the file is missing.
    """
    try:
        return path.read_text(encoding="utf-8-sig")
    except PermissionError:
        raise ConfigurationError(f"{path}: permission denied: {permission_hint(path.parent)}") from None
    except OSError as error:
        raise ConfigurationError(f"{path}: can't be read ({error.strerror}){hint}") from None
    except UnicodeDecodeError:
        raise ConfigurationError(f"{path}: is not UTF-8 text") from None


def convert_typed(content: dict[str, object], target_type: type[T], path: Path | str) -> T:
    """Convert parsed TOML to a typed value. Raises ConfigurationError; ``path`` is only used in its message."""
    try:
        return msgspec.convert(content, target_type, dec_hook=_decode_path)
    except msgspec.ValidationError as error:
        raise ConfigurationError(
            f"{path}: {format_validation_error(error, content, target_type, _decode_path)}"
        ) from None


def parse_toml(text: str, path: Path | str) -> dict[str, object]:
    """Parse TOML text. Raises ConfigurationError; ``path`` is only used in its message."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(
            f"{path}: is not valid TOML: {escape_unprintable(str(error))}{_hint(text, error)}"
        ) from None
    except RecursionError:
        raise ConfigurationError(f"{path}: is not valid TOML: arrays or tables are nested too deeply") from None
    except ValueError:
        # The only error that isn't a TOMLDecodeError: Python does not convert integers of more than 4,300 digits.
        raise ConfigurationError(f"{path}: is not valid TOML: a number has too many digits") from None


def _hint(text: str, error: tomllib.TOMLDecodeError) -> str:
    """Return the remedy if the error is at a line break or a last comma in an inline table, which TOML 1.1 allows."""
    position = re.search(r"at line (\d+), column (\d+)", str(error))
    if position is None:
        return ""
    lines, column = text.split("\n")[: int(position[1])], int(position[2]) - 1
    before = re.sub(r"""\"(\\.|[^"\\\n])*"|'[^'\n]*'|#.*""", "", "\n".join([*lines[:-1], lines[-1][:column]]))
    if before.count("{") > before.count("}") and lines[-1][column:].strip()[:1] in {"", "#", "}"}:
        return "; a table in { } must be on one line, without a last comma; or give it a [section] of its own"
    return ""


def _decode_path(target_type: type, value: object) -> object:
    if target_type is Path and isinstance(value, str) and value:
        return Path(value)
    # Don't print tables and arrays: with dotted keys, their depth is limited only by the file's length.
    actual = "`object`" if isinstance(value, dict) else "`array`" if isinstance(value, list) else repr(value)
    raise ValueError(f"Expected a path, got {actual}")
