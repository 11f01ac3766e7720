"""Turns msgspec validation errors into one-sentence messages that name the key and the allowed values."""

import difflib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec

from appliance.common.text_sanitizing import escape_unprintable

_MSGSPEC_ERROR = re.compile(r"(?P<problem>.*?)(?: - at (?:`key` in )?`\$\.?(?P<place>.*)`)?", re.DOTALL)
_QUOTED_TYPES = r"`([a-z]+(?: \| [a-z]+)*)`"
"""A type or a union in msgspec's messages, such as `int | null`."""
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
    try:
        return _rewrite(str(error), content, root, hook)
    except (LookupError, StopIteration, TypeError, ValueError, AttributeError):
        # The message quotes the invalid key or value, which can imitate the path of any other key.
        return escape_unprintable(str(error))


def _rewrite(message: str, content: Mapping[str, object], root: type, hook: DecodeHook | None) -> str:
    problem, raw_path = _split_message(message)
    parts = _resolve_path(raw_path, content, root, hook)
    path = escape_unprintable(".".join(parts))

    if unknown := re.fullmatch(r"Object contains unknown field `(.*)`", problem, re.DOTALL):
        key = unknown[1]
        key_path = ".".join([*parts, key])
        return f"{escape_unprintable(key_path)}: unknown key; {_suggest_keys(parts, key, root)}"

    if missing := re.fullmatch(r"Object missing required field `(.*)`", problem):
        key_path = ".".join([*parts, missing[1]])
        return f"{key_path}: is missing"

    if not parts:  # an error of the root's __post_init__, which names the key itself
        return escape_unprintable(problem)

    if problem.startswith("Invalid enum value"):
        choices = _choices(_type_at(parts, root))
        options = ", ".join(msgspec.json.encode(choice).decode() for choice in choices)
        return f"{path}: must be one of {options}"

    if length := re.fullmatch(r"Expected `array` of length ([<>])= (\d+)", problem):
        comparison, limit = length.groups()
        count = len(_value_at(parts, content))
        if comparison == "<":
            return f"{path}: has {count} entries; at most {limit} are allowed"
        return f"{path}: has {count} entries; at least {limit} are needed"

    if re.fullmatch(r"data\..+\.(scale|offset)\.[^.]+", path) and problem.startswith("Expected `object`"):
        return f"{path}: must name the study's unit to which it converts, as in {parts[-2]}.weight.kg = 0.4536"

    return f"{path}: {_reword(problem)}"


def _choices(declared: Any) -> list[object]:
    """Return the literal values in a type, which may be a union."""
    if get_origin(declared) is Literal:
        return list(get_args(declared))
    return [choice for member in get_args(declared) for choice in _choices(member)]


def _split_indices(part: str) -> tuple[str, list[int]]:
    """Split a part of a key path, such as ``augment[0]``, into the key and the list indices."""
    key, _, _ = part.partition("[")
    return key, [int(index) for index in re.findall(r"\[(\d+)\]", part)]


def _split_message(message: str) -> tuple[str, str]:
    """Return the problem and the key path of msgspec's message. The path is empty at the top level."""
    match = _MSGSPEC_ERROR.fullmatch(message)
    if match is None:
        return message, ""
    return match["problem"], match["place"] or ""


def _reword(problem: str) -> str:
    """Return msgspec's description of a wrong type or a violated constraint in the terms of a TOML file."""
    for pattern, text in _PATTERN_MESSAGES.items():
        if f"matching regex '{pattern}" in problem:
            return text

    problem = re.sub(_QUOTED_TYPES, _describe_types, problem)
    problem = problem.replace("Expected", "must be")
    problem = problem.replace(", got", ", but is")
    return escape_unprintable(problem)


def _describe_types(match: re.Match[str]) -> str:
    """Describe a union type, such as "an integer or a quoted string". The null of an optional key is omitted."""
    names = match[1].split(" | ")
    if len(names) > 1:
        names = [name for name in names if name != "null"]
    if "float" in names:  # "a number" includes the integers
        names = [name for name in names if name != "int"]

    separator = ", or " if len(names) > 2 else " or "
    return separator.join(_TYPE_NAMES.get(name, name) for name in names)


def _resolve_path(path: str, content: Mapping[str, object], root: type, hook: DecodeHook | None) -> list[str]:
    """Split an error path into keys, filling in the keys of invalid dict entries, which msgspec does not report."""
    if not path:
        return []

    # msgspec writes a dict entry as "[...]", whose dots must not split the path.
    segments = path.replace("[...]", "[]").split(".")
    parts: list[str] = []
    for segment in segments:
        key, _, _ = segment.partition("[]")
        parts.append(key)
        for _entry in range(segment.count("[]")):
            parts.append(_find_invalid_key(content, parts, root, hook))
    return parts


def _find_invalid_key(content: Mapping[str, object], path: Sequence[str], root: type, hook: DecodeHook | None) -> str:
    """Return the key of the first invalid entry in the dict at ``path``."""
    key_type, value_type = get_args(_type_at(path, root))
    for key, value in _value_at(path, content).items():
        try:
            msgspec.convert({key: value}, dict[key_type, value_type], dec_hook=hook)  # type: ignore[valid-type]  # built at run time
        except msgspec.ValidationError:
            return str(key)
    raise LookupError("no invalid entry found")


def _value_at(path: Sequence[str], content: Any) -> Any:
    for part in path:
        if part in content:
            content = content[part]
            continue

        key, indices = _split_indices(part)
        content = content[key]
        for index in indices:
            content = content[index]
    return content


def _suggest_keys(path: Sequence[str], key: str, root: type) -> str:
    struct_type = _type_at(path, root)
    keys = [field.name for field in msgspec.structs.fields(struct_type)]
    suggestions = difflib.get_close_matches(key.lower(), keys, n=1)
    if suggestions:
        return f"did you mean {suggestions[0]}?"
    return f"allowed keys: {', '.join(keys)}"


def _type_at(path: Sequence[str], root: type) -> type:
    """Return the declared type at a key path. Of an optional key's types, prefer a struct, and else take the first."""
    current: Any = root
    for part in path:
        indices: list[int] = []
        if get_origin(current) is dict:
            _key_type, current = get_args(current)
        else:
            key, indices = _split_indices(part)
            fields = msgspec.structs.fields(current)
            current = next(field.type for field in fields if field.name == key)

        choices = get_args(current)
        if msgspec.UnsetType in choices:  # an optional key
            structs = [choice for choice in choices if hasattr(choice, "__struct_fields__")]
            current = structs[0] if structs else choices[0]

        current = _without_constraints(current)
        for _index in indices:
            current = _without_constraints(get_args(current)[0])
    return current  # type: ignore[no-any-return]  # introspection returns Any


def _without_constraints(declared: Any) -> Any:
    if get_origin(declared) is Annotated:
        return get_args(declared)[0]
    return declared
