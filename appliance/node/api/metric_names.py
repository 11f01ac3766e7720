"""The names that a study gives to a program's metrics, and which of them it shares. Libraries choose many of them."""

import hashlib
import re
from collections.abc import Iterable

from appliance.protocol.metrics import METRIC_ALIASES, REPORTED_PROPORTIONS, without_internal_metrics
from appliance.protocol.model_metadata import MAX_METRIC_NAME_LENGTH, MetricName

LOSS_AND_ACCURACY = ("loss", "accuracy")

_OTHER_CHARACTERS = re.compile(r"[^A-Za-z0-9 %./()-]+")
_DIGEST_DIGITS = 4
_START_LENGTH = 12
"""What a long name keeps of its start. Its end usually tells it from the others."""


def study_names(given_names: Iterable[str]) -> dict[str, MetricName]:
    """Return a distinct and valid name for each of a program's names, whatever their order."""
    names = {given: _to_valid_name(given) for given in given_names}

    taken = set()
    for given in sorted(names, key=lambda each: (names[each] != each.replace("_", " "), each)):
        name = names[given]
        is_reserved = not without_internal_metrics([name])
        if name in taken or is_reserved:
            names[given] = _with_digest(name, given)
        taken.add(names[given])

    for builtin, pattern in METRIC_ALIASES.items():
        aliases = [given for given, name in names.items() if re.fullmatch(pattern, name, re.IGNORECASE)]
        if builtin not in names.values() and len(aliases) == 1:
            names[aliases[0]] = builtin
    return names


def _to_valid_name(given: str) -> MetricName:
    name = given.replace("_", " ").strip()  # stored names have no underscore
    if name.lower() in {*LOSS_AND_ACCURACY, *REPORTED_PROPORTIONS}:
        return name.lower()

    name = name.replace("@", " at ")
    words = [word.strip() for word in _OTHER_CHARACTERS.split(name)]
    name = " ".join(filter(None, words)).lstrip(" %./()-")

    # What remains of "Δloss" must not pass for the loss.
    has_lost_letters = not given.isascii()
    if not name or has_lost_letters or len(name) > MAX_METRIC_NAME_LENGTH:
        return _with_digest(name or "metric", given)
    return name


def _with_digest(name: str, given: str) -> MetricName:
    """Return a name that fits, and ends with a few digits that depend on the whole of the program's name."""
    digest = hashlib.sha256(given.encode(errors="replace")).hexdigest()
    suffix = f" {digest[:_DIGEST_DIGITS]}"

    room = MAX_METRIC_NAME_LENGTH - len(suffix)
    if len(name) > room:
        start = f"{name[:_START_LENGTH]}.."
        name = start + name[len(start) - room :]
    return name + suffix
