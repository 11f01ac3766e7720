"""Finds the keys of a study that have no effect. Released files have such keys, so they are not errors."""

from dataclasses import dataclass
from operator import attrgetter

from appliance.protocol.study import Study
from appliance.task_types.registry import task_type
from appliance.task_types.study_keys import KeyRule

_OPTION_PREFIX = "task.options."


@dataclass(frozen=True, slots=True)
class KeyNotice:
    """A rule that holds for a study, and the keys that it concerns."""

    keys: tuple[str, ...]
    rule: KeyRule

    @property
    def text(self) -> str:
        if len(self.keys) == 1:
            return f"{self.keys[0]}: {self.rule.text}"
        return f"{', '.join(self.keys)}: each {self.rule.text}"


def find_key_notices(study: Study) -> list[KeyNotice]:
    """Return what the study's author and its reviewers should know about the keys that it sets."""
    keys_by_rule: dict[KeyRule, list[str]] = {}
    for key, rules in task_type(study.task).key_rules().items():
        applicable = (rule for rule in rules if rule.holds(study))
        first_rule = next(applicable, None)
        if first_rule is not None and _is_set(study, key):
            keys_by_rule.setdefault(first_rule, []).append(key)

    return [KeyNotice(keys=tuple(keys), rule=rule) for rule, keys in keys_by_rule.items()]


def _is_set(study: Study, key: str) -> bool:
    """Return whether the study gives a dotted key a value other than its default, or an option a non-empty value.

    A committed study does not record whether its file spelled out a default.
    """
    if key.startswith(_OPTION_PREFIX):
        option = key.removeprefix(_OPTION_PREFIX)
        return bool(study.task.options.get(option))

    read_key = attrgetter(key)
    defaults = Study(name=study.name)
    return bool(read_key(study) != read_key(defaults))
