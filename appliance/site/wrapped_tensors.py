"""Tensor subclasses that keep their values in other tensors, such as the quantized weights of torchao."""

from collections.abc import Iterator
from typing import Any


def is_wrapper(value: Any) -> bool:
    return hasattr(value, "__tensor_flatten__")


def inner_tensors(value: Any) -> Iterator[Any]:
    """Yield the tensors that hold a wrapper's values, in the wrapper's order. Any other value is yielded itself."""
    if not is_wrapper(value):
        yield value
        return

    names, _ = value.__tensor_flatten__()
    for name in names:
        yield from inner_tensors(getattr(value, name))
