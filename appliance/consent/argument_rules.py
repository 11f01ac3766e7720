"""The command lines that an approval of a sweep allows.

Only the script knows how it parses its arguments. So nothing is parsed here: a variant must repeat the original's
words in their order, and only the value of a listed argument may differ. That leaves no room for a repeated or
abbreviated option, or for another positional argument.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.protocol.approval_terms import AllowedArguments

_OPTION = re.compile(r"-(?![\d.])")
"""Matches the start of an option, but not of a negative number."""


class _Argument(NamedTuple):
    """A listed argument in the original's command line. ``width`` is 1 for NAME=VALUE, and 2 for NAME VALUE."""

    name: str
    value: str
    width: int


def format_allowed(allowed: AllowedArguments) -> str:
    """Return the allowed values as ``study approve --allow`` takes them."""
    return " and ".join(f"{name}={','.join(values)}" for name, values in allowed.items())


def validate_allowed(original: Sequence[str], allowed: AllowedArguments) -> None:
    """Raise OperatorError unless the original gives each listed argument exactly one value."""
    _locate_all(original, allowed)


def validate_arguments(original: Sequence[str], words: Sequence[str], allowed: AllowedArguments) -> None:
    """Raise OperatorError unless a command line differs from the original's only by allowed values."""
    listed = _locate_all(original, allowed)
    mismatch = OperatorError(
        f"its arguments must be {format_command(original)}, in this order and form, and may differ only by "
        f"{format_allowed(allowed)}"
    )

    remaining = list(words)
    index = 0
    while index < len(original):
        argument = listed.get(index)
        if argument is None:
            if remaining[:1] != [original[index]]:
                raise mismatch
            del remaining[0]
            index += 1
            continue

        given = _read(remaining, argument.name)
        if given is None:
            raise mismatch
        if given.width != argument.width and not _has_two_forms(original, index, argument):
            raise mismatch

        values = dict.fromkeys([argument.value, *allowed[argument.name]])
        if given.value not in values:
            raise OperatorError(
                f"{argument.name} must be one of {', '.join(values)}, not {format_command([given.value])}"
            )
        del remaining[: given.width]
        index += argument.width

    if remaining:
        raise mismatch


def _locate_all(original: Sequence[str], allowed: AllowedArguments) -> dict[int, _Argument]:
    """Return the listed arguments by the index of their first word. Raises OperatorError."""
    options = list(original)
    if "--" in options:  # the words after it are positional, whatever they look like
        options = options[: options.index("--")]

    located = {}
    for name in allowed:
        indexes = [index for index, word in enumerate(options) if word.partition("=")[0] == name]
        argument = None
        if len(indexes) == 1:
            argument = _read(options[indexes[0] :], name)
        if argument is None:
            raise OperatorError(
                f"the original's arguments must have {name} exactly once, with a value and before any --, "
                f"but they are: {format_command(original) or 'none'}"
            )
        located[indexes[0]] = argument
    return located


def _read(words: Sequence[str], name: str) -> _Argument | None:
    """Return the argument with which the words begin; None unless it has this name and a value."""
    if not words:
        return None
    if words[0].startswith(f"{name}="):
        return _Argument(name=name, value=words[0].removeprefix(f"{name}="), width=1)

    has_value = len(words) > 1 and not _OPTION.match(words[1])
    if words[0] == name and name.startswith("-") and has_value:
        return _Argument(name=name, value=words[1], width=2)
    return None


def _has_two_forms(original: Sequence[str], index: int, argument: _Argument) -> bool:
    """Return whether ``--name value`` and ``--name=value`` leave the meaning of the adjacent words the same."""
    if not argument.name.startswith("--"):
        return False

    if index > 0:
        previous = original[index - 1]
        if _OPTION.match(previous) and "=" not in previous:  # it might take the next word as its value
            return False

    following = original[index + argument.width :]
    return not following or following[0].startswith("--")  # otherwise the option might take several values
