"""Turns msgspec validation errors into one-sentence messages that name the key and the allowed values."""

import difflib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, get_args, get_origin

import msgspec

from appliance.common.text_sanitizing import escape_unprintable

_MSGSPEC_ERROR = re.compile(r"(?P<problem>.*?)(?: - at (?:`key` in )?`\$\.?(?P<place>.*)`)?", re.DOTALL)
_PATTERN_MESSAGES = {
    "^[a-z0-9][a-z0-9.-]": "a node name is 1 to 63 lowercase letters, digits, dots and hyphens, as in a host name",
    "^[a-z0-9][a-z0-9._-]": "a name is 1 to 63 lowercase letters, digits, dots, hyphens and underscores",
    "^[A-Za-z0-9._-]": "a name is 1 to 64 letters, digits, dots, hyphens and underscores",
    "^sha256:": 'must be "sha256:" followed by 64 lowercase hex digits',
    "^[A-Za-z0-9._:%-]": "must be an IP address or a host name",
    "^(": 'must be an address and a port, such as "0.0.0.0:9464"',
}
"""The message for each regex constraint, keyed by a prefix of the regex."""
_TYPE_NAMES = {
    "int": "an integer",
    "float": "a number",
    "str": "a quoted string",
    "bool": "true or false",
    "object": "a table",
    "array": "a list",
    "null": "nothing",
}

DecodeHook = Callable[[type, object], object]


def format_validation_error(
    error: msgspec.ValidationError, content: Mapping[str, object], root: type, hook: DecodeHook | None = None
) -> str:
    """Rewrite msgspec's "Expected ... - at `$.a.b`" as "a.b: must be ...".

    Args:
        content: the data that failed to convert to the struct type ``root``.
        hook: the ``dec_hook`` of that conversion.
    """
    match = _MSGSPEC_ERROR.fullmatch(str(error))
    problem, raw_path = (match["problem"], match["place"] or "") if match else (str(error), "")
    parts = _resolve_path(raw_path, content, root, hook)
    path = escape_unprintable(".".join(parts))
    if unknown := re.fullmatch(r"Object contains unknown field `(.*)`", problem, re.DOTALL):
        return (
            f"{escape_unprintable('.'.join([*parts, unknown[1]]))}: unknown key; "
            f"{_suggest_keys(parts, unknown[1], root)}"
        )
    if missing := re.fullmatch(r"Object missing required field `(.*)`", problem):
        return f"{'.'.join([*parts, missing[1]])}: is missing"
    if re.match(r"Invalid enum value", problem):
        options = ", ".join(msgspec.json.encode(option).decode() for option in get_args(_type_at(parts, root)))
        return f"{path}: must be one of {options}"
    if length := re.fullmatch(r"Expected `array` of length ([<>])= (\d+)", problem):
        limit = f"at most {length[2]} are allowed" if length[1] == "<" else f"at least {length[2]} are needed"
        return f"{path}: has {len(_value_at(parts, content))} entries; {limit}"
    for pattern, text in _PATTERN_MESSAGES.items():
        if f"matching regex '{pattern}" in problem:
            return f"{path}: {text}"
    problem = re.sub(r"`([a-z]+(?: \| [a-z]+)*)`", _describe_types, problem)
    return f"{path}: {escape_unprintable(problem.replace('Expected', 'must be').replace(', got', ', but is'))}"


def _describe_types(match: re.Match[str]) -> str:
    """Describe a union type, such as "an integer or a quoted string". The null of an optional key is omitted."""
    names = match[1].split(" | ")
    names = [name for name in names if name != "null" or len(names) == 1]
    names = [name for name in names if name != "int" or "float" not in names]
    return (", or " if len(names) > 2 else " or ").join(_TYPE_NAMES.get(name, name) for name in names)


def _resolve_path(path: str, content: Mapping[str, object], root: type, hook: DecodeHook | None) -> list[str]:
    """Split an error path into keys, filling in the keys of invalid dict entries, which msgspec does not report."""
    parts: list[str] = []
    for part in path.replace("[...]", "[]").split(".") if path else ():
        key, *tables = part.split("[]")
        parts.append(key)
        for _ in tables:
            parts.append(_find_invalid_key(content, parts, root, hook))
    return parts


def _find_invalid_key(content: Mapping[str, object], path: Sequence[str], root: type, hook: DecodeHook | None) -> str:
    key_type, value_type = get_args(_type_at(path, root))
    for key, value in _value_at(path, content).items():
        try:
            # The type is built at run time.
            msgspec.convert({key: value}, dict[key_type, value_type], dec_hook=hook)  # type: ignore[valid-type]
        except msgspec.ValidationError:
            return str(key)
    raise AssertionError("no invalid entry found")


def _value_at(path: Sequence[str], content: Any) -> Any:
    for part in path:
        content = content[part]
    return content


def _suggest_keys(path: Sequence[str], key: str, root: type) -> str:
    keys = [field.name for field in msgspec.structs.fields(_type_at(path, root))]
    suggestions = difflib.get_close_matches(key.lower(), keys, n=1)
    return f"did you mean {suggestions[0]}?" if suggestions else f"allowed keys: {', '.join(keys)}"


def _type_at(path: Sequence[str], root: type) -> type:
    """Return the declared type at a key path."""
    current: Any = root
    for part in path:
        if get_origin(current) is dict:
            current = get_args(current)[1]
        else:
            current = next(field.type for field in msgspec.structs.fields(current) if field.name == part)
        if msgspec.UnsetType in get_args(current):  # an optional key
            choices = get_args(current)
            current = next((choice for choice in choices if hasattr(choice, "__struct_fields__")), choices[0])
    return current  # type: ignore[no-any-return]  # introspection returns Any
