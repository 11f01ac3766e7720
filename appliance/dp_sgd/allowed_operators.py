"""The operators that may run in a chunk.

Others can let one slot decide another's result. To batch ``index_fill``, vmap joins the slots' tensors, so a negative
index reaches another slot. The backward pass of ``prod`` chooses its formula by whether any slot has a zero.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from appliance.tensors.nested_tensors import tensors_in

INDEXING = frozenset(
    {"gather", "index", "index_put", "index_select", "nll_loss_forward", "nll_loss2d_forward", "scatter", "scatter_add"}
)
"""A test gives each of them bad indices."""
_CREATION = """
    arange empty empty_like eye fill full full_like linspace new_empty new_full new_ones new_zeros ones ones_like
    scalar_tensor zero zeros zeros_like
"""
_LAYOUT = """
    _to_copy _unsafe_view cat constant_pad_nd copy flip masked_fill reflection_pad1d reflection_pad2d repeat roll stack
    tril triu unsafe_split
"""
_REDUCTIONS = """
    _log_softmax _safe_softmax _softmax all amax amin any argmax cumsum linalg_vector_norm logsumexp max mean min std
    sum var var_mean
"""
_LAYERS = """
    _adaptive_avg_pool2d _adaptive_avg_pool3d _prelu_kernel _scaled_dot_product_flash_attention_for_cpu
    adaptive_max_pool2d addmm avg_pool2d avg_pool3d baddbmm bmm convolution dot elu gelu glu hardsigmoid hardswish
    hardtanh leaky_relu log_sigmoid_forward max_pool2d_with_indices max_pool3d_with_indices mish mm mv native_batch_norm
    native_group_norm native_layer_norm silu softplus upsample_bilinear2d upsample_nearest2d
"""
_LOSSES = "binary_cross_entropy binary_cross_entropy_with_logits huber_loss mse_loss smooth_l1_loss"
_READS_A_VALUE = "_local_scalar_dense"  # vmap raises an error if the value is a slot's
_ALLOWED = INDEXING.union(*map(str.split, (_CREATION, _LAYOUT, _REDUCTIONS, _LAYERS, _LOSSES, _READS_A_VALUE)))


class OperatorSurvey(TorchDispatchMode):  # type: ignore[no-untyped-call]  # PyTorch has no annotations there
    """Observes the forward pass of one sample.

    Attributes:
        unknown: the operators that it has called, but that may not run in a chunk.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # PyTorch has no annotations there
        self.unknown: set[str] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not _is_allowed(func, args):
            self.unknown.add(str(func))
        return func(*args, **(kwargs or {}))


def _is_allowed(operator: Any, args: Sequence[Any]) -> bool:
    if operator.namespace != "aten":
        return False
    if any(tensor.is_complex() for tensor in tensors_in(list(args))):  # lerp's kernel mixes neighboring elements
        return False

    name = operator.overloadpacket.__name__.removesuffix("_")
    if name == "embedding":  # vmap would join the slots' own tables
        return isinstance(args[0], nn.Parameter) and not args[0].requires_grad
    return bool(name in _ALLOWED or operator.is_view or torch.Tag.pointwise in operator.tags)
