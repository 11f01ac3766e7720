"""Identifies the objects of ``keep``: by the names of ``--reset``, and among the states of another revision."""

import re
from collections.abc import Callable, Mapping, Sequence

from appliance.common.errors import OperatorError
from appliance.site.pytorch.built_state import Built, is_same

LOCAL_NAME = "local"
"""The name with which ``--reset`` addresses the tensors of ``local``."""
_UNUSED_KIND = "NoneType"


class KeptNames:
    """An object's name is that of its class, or its index in the script's ``keep``."""

    def __init__(self, records: Sequence[Built], trainer_objects: int) -> None:
        """The first ``trainer_objects`` records belong to a trainer's own objects, which have no index."""
        self._kinds = {index: each["kind"] for index, each in enumerate(records) if each["kind"] != _UNUSED_KIND}
        self._offset = trainer_objects

    def name(self, index: int) -> str:
        kind = self._kinds[index]
        is_ambiguous = list(self._kinds.values()).count(kind) > 1
        return str(index - self._offset) if is_ambiguous and index >= self._offset else kind

    def describe(self, index: int) -> str:
        kind = self._kinds[index]
        return f"the trainer's {kind}" if index < self._offset else f"keep[{index - self._offset}] ({kind})"

    def resolve(self, names: Sequence[str]) -> set[int]:
        """Return the indexes of the named objects. Raises OperatorError for an unknown name."""
        indexes = set()
        for name in names:
            if name != LOCAL_NAME:
                indexes |= self._find(name)
        return indexes

    def _find(self, name: str) -> set[int]:
        if re.fullmatch("[0-9]+", name) and int(name) + self._offset in self._kinds:
            return {int(name) + self._offset}
        if found := {index for index, kind in self._kinds.items() if kind.lower() == name.lower()}:
            return found

        known = [kind for kind in dict.fromkeys(self._kinds.values()) if not kind.startswith("_")]
        raise OperatorError(
            f"--reset: the amended script keeps no object with the name {name!r}",
            remedy=f"give an index into keep, or one of {', '.join([*known, LOCAL_NAME])}",
        )


def match_objects(stored: Sequence[Built], built: Sequence[Built]) -> dict[int, int]:
    """Return the index in ``stored`` of each object in ``built`` that has a predecessor. Best matches come first."""
    matches: dict[int, int] = {}
    for is_match in _CRITERIA:
        for index, new in enumerate(built):
            free = (source for source in range(len(stored)) if source not in matches.values())
            source = next((source for source in free if is_match(stored[source], new)), None)
            if index not in matches and source is not None:
                matches[index] = source
    return matches


def _has_same_kind(old: Built, new: Built) -> bool:
    return old["kind"] == new["kind"]


def _has_same_role(old: Built, new: Built) -> bool:
    return _has_same_kind(old, new) and old["parameters"] == new["parameters"] and _keys(old) == _keys(new)


def _is_identical(old: Built, new: Built) -> bool:
    return _has_same_role(old, new) and is_same(old["values"], new["values"])


def _is_related(old: Built, new: Built) -> bool:
    """Two dictionaries without a common key have nothing to do with each other."""
    is_disjoint = bool(_keys(old) and _keys(new)) and _keys(old).isdisjoint(_keys(new))
    return _has_same_kind(old, new) and not is_disjoint


def _are_optimizers(old: Built, new: Built) -> bool:
    return "param_groups" in _keys(old) & _keys(new)


def _keys(record: Built) -> set[object]:
    values = record["values"]
    return set(values) if isinstance(values, Mapping) else set()


_CRITERIA: tuple[Callable[[Built, Built], bool], ...] = (_is_identical, _has_same_role, _is_related, _are_optimizers)
