"""Turns msgspec validation errors into one-sentence messages that name the key and the allowed values."""

import difflib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, get_args, get_origin

import msgspec

from appliance.common.text_sanitizing import shown

_PROBLEM = re.compile(r"(?P<problem>.*?)(?: - at (?:`key` in )?`\$\.?(?P<place>.*)`)?", re.DOTALL)
_PATTERNS = {
    "^[a-z0-9][a-z0-9.-]": "a node name is 1 to 63 lowercase letters, digits, dots and hyphens, as in a host name",
    "^[a-z0-9][a-z0-9._-]": "a name is 1 to 63 lowercase letters, digits, dots, hyphens and underscores",
    "^[A-Za-z0-9._-]": "a name is 1 to 64 letters, digits, dots, hyphens and underscores",
    "^sha256:": 'must be "sha256:" followed by 64 lowercase hex digits',
    "^[A-Za-z0-9._:%-]": "must be an IP address or a host name",
    "^(": 'must be an address and a port, such as "0.0.0.0:9464"',
}
"""The message for each regex constraint, keyed by a prefix of the regex."""
_KINDS = {
    "int": "an integer",
    "float": "a number",
    "str": "a quoted string",
    "bool": "true or false",
    "object": "a table",
    "array": "a list",
    "null": "nothing",
}

Hook = Callable[[type, object], object]


def describe(
    error: msgspec.ValidationError, content: Mapping[str, object], root: type, hook: Hook | None = None
) -> str:
    """Rewrite msgspec's "Expected ... - at `$.a.b`" as "a.b: must be ...".

    Args:
        content: the data that failed to convert to the struct type ``root``.
        hook: the ``dec_hook`` of that conversion.
    """
    match = _PROBLEM.fullmatch(str(error))
    problem, told = (match["problem"], match["place"] or "") if match else (str(error), "")
    parts = _parts(told, content, root, hook)
    place = shown(".".join(parts))
    if unknown := re.fullmatch(r"Object contains unknown field `(.*)`", problem, re.DOTALL):
        return f"{shown('.'.join([*parts, unknown[1]]))}: unknown key; {_allowed(parts, unknown[1], root)}"
    if missing := re.fullmatch(r"Object missing required field `(.*)`", problem):
        return f"{'.'.join([*parts, missing[1]])}: is missing"
    if re.match(r"Invalid enum value", problem):
        options = ", ".join(msgspec.json.encode(option).decode() for option in get_args(_type_at(parts, root)))
        return f"{place}: must be one of {options}"
    if length := re.fullmatch(r"Expected `array` of length ([<>])= (\d+)", problem):
        limit = f"at most {length[2]} are allowed" if length[1] == "<" else f"at least {length[2]} are needed"
        return f"{place}: has {len(_value_at(parts, content))} entries; {limit}"
    for pattern, text in _PATTERNS.items():
        if f"matching regex '{pattern}" in problem:
            return f"{place}: {text}"
    problem = re.sub(r"`([a-z]+(?: \| [a-z]+)*)`", _kinds, problem)
    return f"{place}: {shown(problem.replace('Expected', 'must be').replace(', got', ', but is'))}"


def _kinds(found: re.Match[str]) -> str:
    """Describe a union type, such as "an integer or a quoted string". The null of an optional key is omitted."""
    names = found[1].split(" | ")
    return " or ".join(_KINDS.get(name, name) for name in names if name != "null" or len(names) == 1)


def _parts(place: str, content: Mapping[str, object], root: type, hook: Hook | None) -> list[str]:
    """Split an error path into keys, filling in the keys of invalid dict entries, which msgspec does not report."""
    parts: list[str] = []
    for part in place.replace("[...]", "[]").split(".") if place else ():
        key, *tables = part.split("[]")
        parts.append(key)
        for _ in tables:
            parts.append(_wrong_key(content, parts, root, hook))
    return parts


def _wrong_key(content: Mapping[str, object], place: Sequence[str], root: type, hook: Hook | None) -> str:
    key_type, value_type = get_args(_type_at(place, root))
    for key, value in _value_at(place, content).items():
        try:
            msgspec.convert({key: value}, dict[key_type, value_type], dec_hook=hook)  # type: ignore[valid-type]
        except msgspec.ValidationError:
            return str(key)
    raise AssertionError("no invalid entry found")


def _value_at(place: Sequence[str], content: Any) -> Any:
    for part in place:
        content = content[part]
    return content


def _allowed(place: Sequence[str], key: str, root: type) -> str:
    keys = [field.name for field in msgspec.structs.fields(_type_at(place, root))]
    near = difflib.get_close_matches(key.lower(), keys, n=1)
    return f"did you mean {near[0]}?" if near else f"allowed keys: {', '.join(keys)}"


def _type_at(place: Sequence[str], root: type) -> type:
    """Return the declared type at a key path."""
    found: Any = root
    for part in place:
        if get_origin(found) is dict:
            found = get_args(found)[1]
        else:
            found = next(field.type for field in msgspec.structs.fields(found) if field.name == part)
        if msgspec.UnsetType in get_args(found):  # an optional key
            found = get_args(found)[0]
    return found  # type: ignore[no-any-return]
