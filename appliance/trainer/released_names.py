"""Keeps ``Task.right``, ``Task.largest_gradient`` and ``Task.parts`` working beside their current names.

The trainer reads these members through this module. The nearest definition of either name counts: the instance's, then
its classes' in method resolution order. A task that was written for the released names may use a current name for
something else, so the released name counts instead:

- if one class or the instance defines both names, or an instance attribute competes with a released property;
- if the current name's value is not of the documented kind;
- for the two settings, if the task has a custom ``fit``.
"""

import contextlib
import inspect
import numbers
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, Generic, TypeVar

from appliance.tensors.nested_tensors import Nested

T = TypeVar("T")

_RELEASED_NAMES = {"count_correct": "right", "max_grad_norm": "largest_gradient", "micro_batches": "parts"}
_OTHER_NAMES = _RELEASED_NAMES | {released: name for name, released in _RELEASED_NAMES.items()}
_METHODS = ("right", "count_correct")
_EXPECTED_VALUES = {
    "count_correct": "a function of outputs and targets",
    "max_grad_norm": "a positive number or None",
    "micro_batches": "a positive integer",
}

_running: ContextVar[frozenset[object]] = ContextVar("running", default=frozenset())
"""The definitions that are being evaluated. One that refers to its other name must not be led back to itself."""


def count_correct(task: object, outputs: Nested, targets: Nested) -> int:
    """Call a task's ``count_correct`` or ``right``."""
    holder, name = _find_definition(task, "count_correct")
    with _mark_running((id(task), id(holder))):
        correct: int = getattr(task, name)(outputs, targets)
    return correct


def overrides_count_correct(task: object) -> bool:
    """Return whether a task's class overrides ``count_correct`` or ``right``."""
    return any(_defines(cls, name) and _applies(task, name) for cls in _subclasses(type(task)) for name in _METHODS)


def max_grad_norm(task: object) -> float | None:
    """Return a task's ``max_grad_norm`` or ``largest_gradient``."""
    _, name = _find_definition(task, "max_grad_norm")
    norm: float | None = _read(task, name)
    return norm


def micro_batches(task: object) -> int:
    """Return a task's ``micro_batches`` or ``parts``."""
    _, name = _find_definition(task, "micro_batches")
    count: int = _read(task, name)
    return count


def describe_ignored(task: Any) -> Iterator[str]:
    """Yield a warning for each current name that the trainer ignores because of its value."""
    for name, expected in _EXPECTED_VALUES.items():
        is_own_setting = name not in _METHODS and task.has_own_loop
        if not is_own_setting and _is_defined(task, name) and not _applies(task, name):
            yield f"the trainer ignores {type(task).__name__}.{name}, which is not {expected}; correct or rename it"


class Setting(Generic[T]):
    """An attribute of ``Task`` that has the value of its other name, or a default, until it is set."""

    def __init__(self, default: T) -> None:
        self._default = default

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, task: object, owner: type | None = None) -> T:
        if task is None:
            return self._default

        value: T = self._default
        other = _OTHER_NAMES[self._name]
        if self._name in vars(task):
            value = vars(task)[self._name]
        elif (id(task), other) not in _running.get() and _is_defined(task, other) and _applies(task, other):
            value = _read(task, other)
        elif self._name in _RELEASED_NAMES:  # a mixin that follows ``Task`` may have this name
            value = getattr(super(ReleasedNames, task), self._name, value)
        return value

    def __set__(self, task: object, value: T) -> None:
        vars(task)[self._name] = value

    def __delete__(self, task: object) -> None:
        del vars(task)[self._name]


class ReleasedNames:
    """The base class of ``Task``."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Give each class that defines one name of the method the other name too, so that ``super`` finds it."""
        super().__init_subclass__(**kwargs)
        for base in _subclasses(cls):
            for name in _METHODS:
                if name not in vars(base) and _OTHER_NAMES[name] in vars(base):
                    setattr(base, name, _create_alias(base, name))


def _create_alias(cls: type, name: str) -> Callable[..., Any]:
    """Return a method that calls the definition which a class has under the other name."""

    def alias(task: Any, *args: Any, **kwargs: Any) -> Any:
        inherited = getattr(super(cls, task), name)
        method = vars(cls)[_OTHER_NAMES[name]]
        if hasattr(method, "__get__"):
            method = method.__get__(task, type(task))

        key = (id(task), id(cls))
        if key in _running.get() or not _takes_batch(method) or not _takes_batch(inherited):
            return inherited(*args, **kwargs)
        with _mark_running(key):
            return method(*args, **kwargs)

    return alias


def _find_definition(task: object, name: str) -> tuple[object, str]:
    """Return the instance or class whose definition counts, and the name that it uses."""
    released = _RELEASED_NAMES[name]
    holders = [task, *_subclasses(type(task))]
    if isinstance(getattr(type(task), released), property):
        holders.remove(task)

    for holder in holders:
        for candidate in (released, name):
            if _defines(holder, candidate) and _applies(task, candidate):
                return holder, candidate
    return ReleasedNames, released


def _subclasses(cls: type) -> tuple[type, ...]:
    """Return the classes that precede ``Task`` in a class's method resolution order, including mixins."""
    task_index = cls.__mro__.index(ReleasedNames) - 1
    return cls.__mro__[:task_index]


def _defines(holder: object, name: str) -> bool:
    attributes = vars(holder)
    return name in attributes and getattr(attributes[name], "__module__", None) != __name__


def _is_defined(task: object, name: str) -> bool:
    return any(_defines(holder, name) for holder in (task, *_subclasses(type(task))))


def _applies(task: Any, name: str) -> bool:
    """Return whether a task's member is meant for the trainer."""
    if name not in _RELEASED_NAMES:
        return True
    if name == "count_correct":
        return _takes_batch(task.count_correct)
    if task.has_own_loop:
        return False

    value = _read(task, name)
    if name == "micro_batches":
        return isinstance(value, numbers.Integral) and int(value) > 0
    return value is None or (isinstance(value, numbers.Real) and float(value) > 0)


def _takes_batch(method: Any) -> bool:
    try:
        inspect.signature(method).bind("outputs", "targets")
    except (TypeError, ValueError):
        return False
    return True


def _read(task: object, name: str) -> Any:
    with _mark_running((id(task), name)):
        return getattr(task, name)


@contextlib.contextmanager
def _mark_running(key: object) -> Iterator[None]:
    token = _running.set(_running.get() | {key})
    try:
        yield
    finally:
        _running.reset(token)
