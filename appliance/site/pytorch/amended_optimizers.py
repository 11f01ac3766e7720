"""Continues an optimizer's moments with the hyperparameters of an amended script."""

from collections.abc import Mapping
from typing import Any

from appliance.site.pytorch.built_state import Built, copy_state, is_same, merge_state

_ADAM_KINDS = {"Adam", "AdamW"}
"""These differ only in a hyperparameter."""
_FURTHER_MOMENT_KEYS = ("amsgrad", "centered", "momentum")
"""An optimizer keeps a further moment while such a key is set. Only SGD creates a missing one."""
_SCHEDULED_WORDS = ("lr", "momentum", "betas")


def find_optimizer_misfit(old: Built | None, new: Built, kept: Any) -> str:
    """Return why an optimizer can't continue from a state; otherwise "". ``old`` is None for a state of 0.8."""
    kept_groups = kept.get("param_groups") if isinstance(kept, Mapping) else None
    if kept_groups is None:
        return "the state is not that of an optimizer"
    if old is not None and old["kind"] != new["kind"] and {old["kind"], new["kind"]} != _ADAM_KINDS:
        return f"it replaces {old['kind']}"

    has_other_sizes = [len(group["params"]) for group in kept_groups] != list(map(len, new["parameters"]))
    if has_other_sizes or (old is not None and old["parameters"] != new["parameters"]):
        return "its parameter groups have changed"

    for kept_group, group in zip(kept_groups, _groups(new), strict=True):
        added = [key for key in group if key not in kept_group and not _is_scheduled(key)]
        if old is None and added:
            return "the state is that of another optimizer"
        for key in _FURTHER_MOMENT_KEYS:
            if group.get(key) and not kept_group.get(key) and new["kind"] != "SGD":
                return f"the state lacks the moments for {key}"
    return ""


def has_other_schedule(old: Built, new: Built) -> bool:
    """Return whether an optimizer's schedulers, or a value from which they compute, have changed."""
    if old["schedulers"] != new["schedulers"]:
        return True
    return not is_same(_scheduled_values(old), _scheduled_values(new))


def merge_groups(old: Built | None, new: Built, kept: Any, *, restarts_rate: bool) -> list[dict[str, Any]]:
    """Return the kept parameter groups with the amended hyperparameters.

    A rate that training has lowered, as on a plateau, stays lowered by the same factor, unless ``restarts_rate``.
    """
    groups = []
    for index, built in enumerate(copy_state(_groups(new))):
        kept_group = kept["param_groups"][index]
        if old is None:
            groups.append({**kept_group, **built})
            continue

        old_group = _groups(old)[index]
        group = dict(merge_state(old_group, built, kept_group, built))
        if "lr" in built:
            group["lr"] = built["lr"] if restarts_rate else _scale_rate(old_group["lr"], built["lr"], kept_group["lr"])
        groups.append(group)
    return groups


def _scale_rate(old: Any, new: Any, kept: Any) -> Any:
    if is_same(old, new):
        return kept
    if is_same(old, kept) or not old or not new:
        return new
    return new * (float(kept) / float(old))


def _groups(record: Built) -> list[dict[str, Any]]:
    groups: list[dict[str, Any]] = record["values"]["param_groups"]
    return groups


def _is_scheduled(key: str) -> bool:
    return any(word in key for word in _SCHEDULED_WORDS)


def _scheduled_values(record: Built) -> dict[tuple[int, str], Any]:
    values = {}
    for index, group in enumerate(_groups(record)):
        values.update({(index, key): value for key, value in group.items() if _is_scheduled(key)})
    return values
