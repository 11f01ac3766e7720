"""Parses TOML files into typed values. Errors are one sentence that names the key and the allowed values."""

import io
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

MAX_FILE_BYTES = 16 * 2**20
"""Far more than any study or configuration has."""
_STRING_OR_COMMENT = r"""\"(\\.|[^"\\\n])*"|'[^'\n]*'|#.*"""


def read_config_text(path: Path, hint: str = "") -> str:
    """Return a file's text without any byte order mark. Raises ConfigurationError.

    ``hint`` is appended to the message if the file is missing.
    """
    try:
        with path.open("rb") as file:  # a pipe has no size
            content = file.read(MAX_FILE_BYTES + 1)
    except PermissionError:
        raise ConfigurationError(f"{path}: permission denied: {permission_hint(path.parent)}") from None
    except OSError as error:
        raise ConfigurationError(f"{path}: can't be read ({error.strerror}){hint}") from None

    if len(content) > MAX_FILE_BYTES:
        raise ConfigurationError(f"{path}: exceeds {MAX_FILE_BYTES // 2**20} MiB, so it is no study or configuration")
    try:
        return io.TextIOWrapper(io.BytesIO(content), encoding="utf-8-sig").read()  # with universal newlines
    except UnicodeDecodeError:
        raise ConfigurationError(f"{path}: is not UTF-8 text") from None


def convert_typed(content: dict[str, object], target_type: type[T], path: Path | str) -> T:
    """Convert parsed TOML to a typed value. Raises ConfigurationError; ``path`` is only used in its message."""
    try:
        return msgspec.convert(content, target_type, dec_hook=_decode_path)
    except msgspec.ValidationError as error:
        problem = format_validation_error(error, content, target_type, hook=_decode_path)
        raise ConfigurationError(f"{path}: {problem}") from None


def parse_toml(text: str, path: Path | str) -> dict[str, object]:
    """Parse TOML text. Raises ConfigurationError; ``path`` is only used in its message."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        problem = escape_unprintable(str(error))
        raise ConfigurationError(f"{path}: is not valid TOML: {problem}{_hint(text, error)}") from None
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

    line_number = int(position[1])
    column = int(position[2]) - 1
    *earlier_lines, line = text.split("\n")[:line_number]

    text_before = "\n".join([*earlier_lines, line[:column]])
    syntax_before = re.sub(_STRING_OR_COMMENT, "", text_before)
    is_in_inline_table = syntax_before.count("{") > syntax_before.count("}")

    rest_of_line = line[column:].strip()
    ends_line_or_table = not rest_of_line or rest_of_line.startswith(("#", "}"))
    if is_in_inline_table and ends_line_or_table:
        return "; a table in { } must be on one line, without a last comma; or give it a [section] of its own"
    return ""


def _decode_path(target_type: type, value: object) -> object:
    if target_type is Path and isinstance(value, str) and value:
        return Path(value)

    # Don't print tables and arrays: with dotted keys, their depth is limited only by the file's length.
    if isinstance(value, dict):
        actual = "`object`"
    elif isinstance(value, list):
        actual = "`array`"
    else:
        actual = repr(value)
    raise ValueError(f"Expected a path, got {actual}")
