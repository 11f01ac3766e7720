"""Reads a TOML file into a typed value. A mistake becomes one sentence with the key and the allowed values."""

import tomllib
from pathlib import Path
from typing import TypeVar

import msgspec

from appliance.common.errors import ConfigurationError
from appliance.common.text_sanitizing import shown
from appliance.common.validation_errors import describe
from appliance.operator.auth import advice

T = TypeVar("T")


def read(path: Path, hint: str = "") -> str:
    """Return a file's text, without the byte order mark from Windows. Raises ConfigurationError.

    ``hint``: added to the error if the file is missing.
    """
    try:
        return path.read_text(encoding="utf-8-sig")
    except PermissionError:
        raise ConfigurationError(f"{path}: you may not read it: {advice(path.parent)}") from None
    except OSError as error:
        raise ConfigurationError(f"{path}: can't be read ({error.strerror}){hint}") from None
    except UnicodeDecodeError:
        raise ConfigurationError(f"{path}: is not UTF-8 text") from None


def typed(text: str, kind: type[T], path: Path | str) -> T:
    """Parse a file's text. Raises ConfigurationError, which has ``path`` as the file's name."""
    return converted(_parsed(text, path), kind, path)


def converted(content: dict[str, object], kind: type[T], path: Path | str) -> T:
    """Convert a file's content to a typed value. Raises ConfigurationError, which has ``path`` as the file's name."""
    try:
        return msgspec.convert(content, kind, dec_hook=_decode_path)
    except msgspec.ValidationError as error:
        raise ConfigurationError(f"{path}: {describe(error, content, kind, _decode_path)}") from None


def _parsed(text: str, path: Path | str) -> dict[str, object]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(f"{path}: is not valid TOML: {shown(str(error))}") from None
    except RecursionError:
        raise ConfigurationError(f"{path}: is not valid TOML: hundreds of lists or tables in one another") from None
    except ValueError:
        # The only error that isn't a TOMLDecodeError: Python refuses to convert more than 4,300 digits to a number.
        raise ConfigurationError(f"{path}: is not valid TOML: a number of thousands of digits") from None


def _decode_path(kind: type, value: object) -> object:
    if kind is Path and isinstance(value, str) and value:
        return Path(value)
    # Tables and arrays are not quoted: with dotted keys, they can be as deep as the file is long.
    got = "`object`" if isinstance(value, dict) else "`array`" if isinstance(value, list) else repr(value)
    raise ValueError(f"Expected a path, got {got}")
