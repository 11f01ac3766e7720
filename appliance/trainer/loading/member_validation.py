"""Rejects a task whose members the trainer would ignore or misread."""

import inspect
from numbers import Integral, Real

from torch import Tensor, nn

from appliance.common.errors import CODE_FAILED, OperatorError
from appliance.trainer.task import Task

_REMOVED_SETTINGS = {"largest_gradient": "max_grad_norm", "parts": "micro_batches"}
"""Names that ``Task`` no longer has, each with its successor."""


def validate_members(task: Task, *, trains: bool) -> None:
    """Raise OperatorError unless the trainer can evaluate the task as its author meant, and train it if ``trains``.

    An export needs none of these members, so the stored models of a rejected task stay usable.
    """
    if _relies_on_right(task):
        raise _removed_name_error(task, "right", "count_correct")
    if not _takes_batch(task.count_correct):
        raise _invalid_member_error(task, "count_correct", "a method that takes outputs and targets")
    if task.has_own_loop:  # the trainer applies no setting to it, so it may use their names for its own purposes
        return

    if not isinstance(task.micro_batches, Integral) or task.micro_batches < 1:
        raise _invalid_member_error(task, "micro_batches", "a positive integer")
    if not trains:
        return

    norm = task.max_grad_norm
    if norm is not None and not (_is_number(norm) and norm > 0):
        raise _invalid_member_error(task, "max_grad_norm", "a positive number, or None for no clipping")
    for removed, successor in _REMOVED_SETTINGS.items():
        if _relies_on_setting(task, removed, successor):
            raise _removed_name_error(task, removed, successor)


def _relies_on_right(task: Task) -> bool:
    """Return whether a task counts correct predictions with a method ``right``, which nothing would call."""
    right = getattr(task, "right", None)
    if isinstance(right, nn.Module) or not _takes_batch(right):  # such as one branch of a Siamese network
        return False
    if right == task.count_correct:
        return False

    code = getattr(task.count_correct, "__code__", None)
    calls_right = code is not None and "right" in code.co_names
    return not calls_right


def _relies_on_setting(task: Task, removed: str, successor: str) -> bool:
    """Return whether a task sets a removed setting, and neither gives its successor that value nor overrides it."""
    if not hasattr(task, removed):
        return False
    value = getattr(task, removed)
    is_setting = _is_number(value) or (value is None and removed == "largest_gradient")
    if not is_setting or value == getattr(task, successor):
        return False

    for holder in (task, *type(task).__mro__):
        if removed in vars(holder):
            return True
        if successor in vars(holder):
            break
    return False


def _is_number(value: object) -> bool:
    if isinstance(value, Tensor):
        return value.ndim == 0
    return isinstance(value, Real)


def _takes_batch(method: object) -> bool:
    if not callable(method):
        return False
    try:
        inspect.signature(method).bind("outputs", "targets")
    except (TypeError, ValueError):
        return False
    return True


def _removed_name_error(task: Task, removed: str, successor: str) -> OperatorError:
    return OperatorError(
        f"the task {task.name} defines {removed}, which Task no longer has",
        kind=CODE_FAILED,
        remedy=f"rename it to {successor} (or to any other name, if it serves your own code), and start a new study",
    )


def _invalid_member_error(task: Task, name: str, expected: str) -> OperatorError:
    return OperatorError(
        f"the task {task.name}: {name} must be {expected}", remedy="correct it, or rename your own attribute"
    )
