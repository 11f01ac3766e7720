"""The objects of ``keep`` as a script has built them. Two revisions' records show which hyperparameters changed."""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

import numpy as np
import torch
from torch import Tensor, nn

from appliance.site.pytorch.lr_schedulers import is_optimizer, is_steppable, optimizer_of, unwrap
from appliance.site.pytorch.state_encoding import decode_state, encode_state

_SHAPE_KEY = "p2pfl shape"


class Built(TypedDict):
    """One object of ``keep``, before any training.

    Attributes:
        kind: the name of its class.
        values: its state, with only the shapes of tensors and arrays that are no scalars.
        parameters: the names and shapes in each parameter group of an optimizer, or of a scheduler's optimizer.
        schedulers: the kinds of an optimizer's schedulers in ``keep``, sorted.
    """

    kind: str
    values: Any
    parameters: list[list[str]]
    schedulers: list[str]


class BuiltObjects:
    """The records of the objects of ``keep``, as an object to keep.

    A restart takes those of the revision's first start, because a script may since have loaded its own checkpoint.

    Attributes:
        previous: ``Revision.previous`` of the revision that is running.
    """

    def __init__(self, keep: Sequence[Any], model: nn.Module) -> None:
        names = {id(parameter): name.replace("_orig_mod.", "") for name, parameter in model.named_parameters()}
        self.records = [_describe(unwrap(each), keep, names) for each in keep]
        self.previous: str | None = None

    def state_dict(self) -> dict[str, Any]:
        return {"records": self.records, "previous": self.previous}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.records = state["records"]


def state_of(kept: Any) -> Any:
    if isinstance(kept, dict | None):
        return kept
    if isinstance(kept, torch.Generator):
        return kept.get_state()
    return kept.state_dict()


def _describe(kept: Any, keep: Sequence[Any], names: Mapping[int, str]) -> Built:
    state = state_of(kept)
    optimizer = optimizer_of(kept)
    schedulers = []
    if is_optimizer(kept):
        optimizer = kept
        state = {"param_groups": state["param_groups"]}
        schedulers = sorted(type(unwrap(each)).__name__ for each in keep if optimizer_of(each) is kept)

    parameters = []
    for group in getattr(optimizer, "param_groups", ()):
        parameters.append([f"{names.get(id(each), '')}{list(each.shape)}" for each in group["params"]])

    values = state if is_steppable(kept) else _without_tensors(state)  # a scheduler is stepped from this state
    return Built(kind=type(kept).__name__, values=copy_state(values), parameters=parameters, schedulers=schedulers)


def _without_tensors(value: Any) -> Any:
    if isinstance(value, Tensor | np.ndarray) and value.ndim:
        return {_SHAPE_KEY: list(value.shape)}
    if isinstance(value, Mapping):
        return {key: _without_tensors(item) for key, item in value.items()}
    if isinstance(value, list | deque):
        return [_without_tensors(item) for item in value]
    if isinstance(value, tuple):
        return tuple(_without_tensors(item) for item in value)
    return value


def copy_state(state: Any) -> Any:
    """Return a state as a restore would give it."""
    return decode_state(memoryview(b"".join(encode_state(state))))


def is_same(one: Any, other: Any) -> bool:
    """Compare two small states. Unlike ``==``, it works for tensors and NaN."""
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        return one.keys() == other.keys() and all(is_same(one[key], other[key]) for key in one)
    if isinstance(one, Tensor) and isinstance(other, Tensor):  # the device is no difference
        return one.shape == other.shape and is_same(one.tolist(), other.tolist())
    return b"".join(encode_state(one)) == b"".join(encode_state(other))


class ShapeError(ValueError):
    """A revision builds a tensor with another shape than the kept one."""


def merge_state(old: Any, new: Any, kept: Any, present: Any) -> Any:
    """Return the kept state with every value that a revision builds differently. Raises ShapeError.

    Args:
        old, new: ``Built.values`` of the revision that has stored ``kept``, and of the running one.
        present: the object's present state, which has the tensors that ``new`` omits.
    """
    if is_same(old, new):
        return kept
    if _is_shape(old) and _is_shape(new):
        raise ShapeError(f"a tensor of the shape {old[_SHAPE_KEY]} now has the shape {new[_SHAPE_KEY]}")
    if isinstance(old, Tensor) and not is_same(old, kept):  # a learned scalar, whose initial value may be random
        return kept

    parts = (old, new, kept, present)
    if all(isinstance(part, Mapping) and not _is_shape(part) for part in parts):
        return _merge_mappings(*parts)
    if all(isinstance(part, list) and len(part) == len(new) for part in parts):
        return [merge_state(*items) for items in zip(*parts, strict=True)]
    return present


def _merge_mappings(old: Any, new: Any, kept: Any, present: Any) -> dict[Any, Any]:
    removed = old.keys() - new.keys()
    merged = {key: value for key, value in kept.items() if key not in removed}
    for key in new.keys() & present.keys():
        if key in old and key in kept:
            merged[key] = merge_state(old[key], new[key], kept[key], present[key])
        elif key not in old:
            merged[key] = kept.get(key, present[key]) if _is_shape(new[key]) else present[key]
    return merged


def _is_shape(value: Any) -> bool:
    return isinstance(value, Mapping) and _SHAPE_KEY in value
