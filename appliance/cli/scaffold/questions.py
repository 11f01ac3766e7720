"""Asks the analyst what a table can't tell: the event, the reference, and whether codes are categories."""

import re
import shlex
from collections.abc import Sequence

from appliance.cli.jobs.job import Ask
from appliance.cli.scaffold.columns import name_words
from appliance.common.errors import OperatorError
from appliance.common.text_sanitizing import escape_unprintable
from appliance.tables.value_matching import CodeList, canonical_spelling, listed_keys, normalize_value, normalizer

_FLAGS = r"0|-1|false|n|no|none|neg|negative|absent|nein|non", r"1|true|y|yes|pos|positive|present|ja|j|oui|si|sí"
_NAMED_PAIRS = (
    (r"alive|living|survived|survivors?|censored|no.event", r"dead|died|death|deceased|non.?survivors?|event"),
    (r"benign", r"malignant"),
    (r"control", r"case"),
)
_NO_EVENT_NAME = re.compile(
    r"\b(cens|zens|surviv|survie|(no|not|non|ltfu|viv[oa]|vivant)\b)|cnsr|alive|living|free|leb[et]"
)
_EVENT_NAME = re.compile(r"((death|dead|died|deceased|event|status|relapse|recurrence|progression|failure) ?)+")


def find_event(name: str, values: Sequence[str], *, has_time: bool) -> tuple[str | None, bool]:
    """Return the event, if both values tell it, and whether it is certain. Beside a time, 1 may mean censored."""
    words = {canonical_spelling(normalize_value(value)): value for value in values}
    for pair in (*_NAMED_PAIRS, _FLAGS):
        without, event = ([value for word, value in words.items() if re.fullmatch(each, word)] for each in pair)
        if without and event:
            if pair is not _FLAGS or not has_time:
                return event[0], True
            spaced = name_words(name)
            if not _NO_EVENT_NAME.search(spaced):
                return event[0], bool(_EVENT_NAME.fullmatch(spaced))
    return None, False


def find_value(values: Sequence[str], given: str, flag: str) -> str:
    """Return the value that an option names, in any spelling. Raises OperatorError."""
    keys = listed_keys(values)
    if (found := CodeList(keys).find(normalizer(values)(given))) is None:
        raise OperatorError(escape_unprintable(f"{flag}: this site has no value {given}, only {', '.join(values)}"))
    return values[keys.index(found)]


def ask_event(name: str, values: Sequence[str], ask: Ask | None) -> str:
    """Raises OperatorError without ``ask``."""
    if ask is not None:
        return ask(f"Which value of {name} is the event?", values, None)
    options = " or ".join(f"--event {shlex.quote(value)}" for value in values)
    raise OperatorError(
        escape_unprintable(
            f"{name} is {' or '.join(values)}; say which is the event: {options}, or name it last with --class"
        )
    )


def ask_categories(names: Sequence[str], ask: Ask | None) -> list[str]:
    """Return those columns of a few whole numbers that are categories. Raises OperatorError without ``ask``."""
    if not names:
        return []
    if ask is None:
        first = shlex.quote(names[0])
        raise OperatorError(
            escape_unprintable(
                f"{', '.join(names)}: a few whole numbers may be codes or amounts. Say which, for each column: "
                f"--category {first} for one estimate per value, or --number {first} for a slope"
            )
        )
    return [
        name
        for name in names
        if ask(f"{name} has a few whole numbers. It is a", ("category", "number"), None) == "category"
    ]
