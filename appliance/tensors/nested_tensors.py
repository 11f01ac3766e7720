"""Operations on batches and network outputs, which are tensors or mappings, tuples and lists of tensors."""

import copy
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence

Nested = Tensor | Any
CPU = torch.device("cpu")


def leaves(value: Nested) -> Iterator[Any]:
    """Yield everything in a nested value that is no mapping, tuple or list."""
    if isinstance(value, Mapping | tuple | list):
        items = value.values() if isinstance(value, Mapping) else value
        for item in items:
            yield from leaves(item)
    else:
        yield value


def tensors_in(value: Nested) -> list[Tensor]:
    """Return the dense tensors of a nested value."""
    return [leaf for leaf in leaves(value) if isinstance(leaf, Tensor) and leaf.layout is torch.strided]


def map_tensors(function: Callable[[Tensor], Any], value: Nested) -> Any:
    """Return a value of the same structure and types, with ``function`` applied to each tensor."""
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, PackedSequence):  # its other fields describe the layout of the data
        return value._replace(data=function(value.data))

    if isinstance(value, Mapping):
        mapped = copy.copy(value) if isinstance(value, MutableMapping) else {}
        for key, item in value.items():
            mapped[key] = map_tensors(function, item)
        return mapped

    if isinstance(value, tuple | list):
        items = [map_tensors(function, item) for item in value]
        if hasattr(value, "_fields"):  # a named tuple
            return type(value)(*items)
        return type(value)(items)
    return value


def to_device(value: Nested, device: torch.device) -> Any:
    """Move a nested value, or any object with a method ``to``, to a device. The given value stays where it is."""
    if hasattr(value, "to") and not isinstance(value, Tensor):
        return copy.copy(value).to(device)  # in transformers and PyG, it works in place
    return map_tensors(lambda tensor: tensor.to(device), value)


def select(value: Nested, samples: slice | Tensor) -> Any:
    """Index the first dimension of each tensor. Scalars stay as they are."""

    def take(tensor: Tensor) -> Tensor:
        return tensor[samples] if tensor.ndim else tensor

    return map_tensors(take, value)


def repeat_twice(value: Nested) -> Any:
    """Return a batch followed by a copy of itself."""

    def repeat(tensor: Tensor) -> Tensor:
        return torch.cat([tensor, tensor]) if tensor.ndim else tensor

    return map_tensors(repeat, value)


def is_stacked(value: Nested, count: int) -> bool:
    """Return whether a batch consists of tensors whose first dimension is the sample, so that ``select`` applies."""
    return all(isinstance(leaf, Tensor) and leaf.shape[:1] == (count,) for leaf in leaves(value))


def batch_length(value: Nested) -> int:
    """Return the length of a batch's first dense tensor; without a dense tensor, the length of the batch itself."""
    if tensors := tensors_in(value):
        return len(tensors[0])
    return len(value)
