"""Asks the analyst what a table can't tell: the event, the reference, and whether codes are categories."""

import re
from collections.abc import Mapping, Sequence

from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.name_patterns import name_words
from appliance.tables.value_matching import CodeList, canonical_spelling, listed_keys, normalize_value, normalizer
from appliance.trainer_jobs.job import Ask

_FLAGS = r"0|-1|false|n|no|none|neg|negative|absent|nein|non", r"1|true|y|yes|pos|positive|present|ja|j|oui|si|sí"
_NAMED_PAIRS = (
    (r"alive|living|survived|survivors?|censored|no.event", r"dead|died|death|deceased|non.?survivors?|event"),
    (r"benign", r"malignant"),
    (r"control", r"case"),
)
"""Like ``_FLAGS``, each pair has a pattern for the value without the event, and a pattern for the event."""
_NO_EVENT_NAME = re.compile(
    r"\b(cens|zens|surviv|survie|(no|not|non|ltfu|viv[oa]|vivant)\b)|cnsr|alive|living|free|leb[et]"
)
_EVENT_NAME = re.compile(r"((death|dead|died|deceased|event|status|relapse|recurrence|progression|failure) ?)+")


def find_event(name: str, values: Sequence[str], *, has_time: bool) -> tuple[str | None, bool]:
    """Return which of a column's two values is the event, and whether that is certain.

    The event is None if the values don't tell. Beside a time, 1 may mean censored, so the column's name counts too.
    """
    value_by_word = {canonical_spelling(normalize_value(value)): value for value in values}
    for patterns in _NAMED_PAIRS:
        event = _match_event(value_by_word, patterns)
        if event is not None:
            return event, True

    event = _match_event(value_by_word, _FLAGS)
    if event is None:
        return None, False
    if not has_time:
        return event, True

    words = name_words(name)
    if _NO_EVENT_NAME.search(words):
        return None, False
    is_certain = _EVENT_NAME.fullmatch(words) is not None
    return event, is_certain


def _match_event(value_by_word: Mapping[str, str], patterns: tuple[str, str]) -> str | None:
    """Return the value that matches the event's pattern; None unless both patterns match a value."""
    no_event_pattern, event_pattern = patterns
    if not any(re.fullmatch(no_event_pattern, word) for word in value_by_word):
        return None

    for word, value in value_by_word.items():
        if re.fullmatch(event_pattern, word):
            return value
    return None


def find_value(values: Sequence[str], given: str, flag: str) -> str:
    """Return the value that an option names, in any spelling. Raises OperatorError."""
    keys = listed_keys(values)
    normalize = normalizer(values)
    key = CodeList(keys).find(normalize(given))
    if key is None:
        listed = ", ".join(values)
        raise OperatorError(escape_unprintable(f"{flag}: there is no value {given}, only {listed}"))
    return values[keys.index(key)]


def ask_event(name: str, values: Sequence[str], ask: Ask | None) -> str:
    """Ask which value of the column ``name`` is the event. Raises OperatorError if ``ask`` is None."""
    if ask is not None:
        return ask(f"Which value of {name} is the event?", values, None)

    options = " or ".join(format_command(["--event", value]) for value in values)
    alternatives = " or ".join(values)
    problem = f"{name} is {alternatives}; say which is the event: {options}, or name it last with --class"
    raise OperatorError(escape_unprintable(problem))


def ask_categories(names: Sequence[str], ask: Ask | None) -> list[str]:
    """Ask which columns of a few whole numbers are categories. Raises OperatorError if ``ask`` is None."""
    if not names:
        return []

    if ask is None:
        first = format_command([names[0]])
        listed = ", ".join(names)
        problem = (
            f"{listed}: a few whole numbers may be codes or amounts. Say which, for each column: "
            f"--category {first} for one estimate per value, or --number {first} for a slope"
        )
        raise OperatorError(escape_unprintable(problem))

    categories = []
    for name in names:
        answer = ask(f"{name} has a few whole numbers. It is a", ("category", "number"), None)
        if answer == "category":
            categories.append(name)
    return categories
