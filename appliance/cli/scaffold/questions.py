"""Asks the analyst what a table can't tell: the event, the reference, and whether codes are categories."""

import shlex
from collections.abc import Sequence

import click

from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.value_matching import CodeList, listed_keys, normalizer


def find_value(values: Sequence[str], given: str, flag: str) -> str:
    """Return the value that an option names, in any spelling. Raises OperatorError."""
    keys = listed_keys(values)
    if (found := CodeList(keys).find(normalizer(values)(given))) is None:
        raise OperatorError(escape_unprintable(f"{flag}: this site has no value {given}, only {', '.join(values)}"))
    return values[keys.index(found)]


def ask(question: str, answers: Sequence[str], default: str | None = None) -> str:
    shown = [*map(escape_unprintable, answers)]
    default = default and escape_unprintable(default)
    return answers[shown.index(click.prompt(escape_unprintable(question), default, type=click.Choice(shown), err=True))]


def ask_event(name: str, values: Sequence[str], *, asks: bool) -> str:
    """Raises OperatorError unless ``asks``."""
    if asks:
        return ask(f"Which value of {name} is the event?", values)
    options = " or ".join(f"--event {shlex.quote(value)}" for value in values)
    raise OperatorError(escape_unprintable(f"{name} is {' or '.join(values)}; say which is the event: {options}"))


def ask_categories(names: Sequence[str], *, asks: bool) -> list[str]:
    """Return those columns of a few whole numbers that are categories. Raises OperatorError unless ``asks``."""
    if names and not asks:
        first = shlex.quote(names[0])
        raise OperatorError(
            escape_unprintable(
                f"{', '.join(names)}: a few whole numbers may be codes or amounts. Say which, for each column: "
                f"--category {first} for one estimate per value, or --number {first} for a slope"
            )
        )
    return [
        name for name in names if ask(f"{name} has a few whole numbers. It is a", ("category", "number")) == "category"
    ]
