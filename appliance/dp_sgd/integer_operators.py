"""The operators that may get integers in a chunk.

To batch some operators, ``vmap`` joins the slots' tensors and shifts each slot's indices. An index that is negative or
out of range then reaches another slot, as in ``index_fill``.
"""

from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from appliance.tensors.nested_tensors import tensors_in

INDEXING = frozenset(
    {"gather", "index", "index_put", "index_select", "nll_loss_forward", "nll_loss2d_forward", "scatter", "scatter_add"}
)
"""A test gives each of them bad indices."""
_ALLOWED = INDEXING | {
    "embedding",  # ``Substitution`` allows only a frozen table, which all slots share
    # These take integers as values.
    "_to_copy",
    "_unsafe_view",
    "all",
    "amax",
    "amin",
    "any",
    "cat",
    "constant_pad_nd",
    "copy",
    "cumsum",
    "empty_like",
    "fill",
    "full_like",
    "masked_fill",
    "max",
    "min",
    "new_empty",
    "new_full",
    "new_ones",
    "new_zeros",
    "ones_like",
    "repeat",
    "stack",
    "sum",
    "zeros_like",
    # Under vmap, reading a slot's value raises an error.
    "_local_scalar_dense",
}


class IntegerSurvey(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Observes the forward pass of one sample.

    Attributes:
        is_allowed: whether only the allowed operators have got integers.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.is_allowed = True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not _may_get_integers(func) and any(map(_is_integer, tensors_in([*args, *kwargs.values()]))):
            self.is_allowed = False
        return func(*args, **kwargs)


def _may_get_integers(operator: Any) -> bool:
    name = operator.overloadpacket.__name__.removesuffix("_")
    return bool(name in _ALLOWED or operator.is_view or torch.Tag.pointwise in operator.tags)


def _is_integer(tensor: Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.bool)
