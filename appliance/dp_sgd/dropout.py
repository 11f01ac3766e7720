"""Dropout from given random numbers, so that a sample keeps its masks in any chunk, and an empty slot draws none."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

Uniform = Callable[[Sequence[int]], Tensor]
"""Returns numbers from 0 to 1 in the given shape. An element is dropped if its number is below the probability."""


def _dropout(uniform: Uniform, inputs: Tensor, *, p: float, training: bool, inplace: bool) -> Tensor:
    if not training or p == 0:
        return inputs
    return _drop(inputs, uniform(inputs.shape), p, inplace=inplace)


def _dropout2d(uniform: Uniform, inputs: Tensor, *, p: float, training: bool, inplace: bool) -> Tensor:
    if not training or p == 0:
        return inputs
    channels = [*inputs.shape[:2], *[1] * (inputs.ndim - 2)]
    return _drop(inputs, uniform(channels), p, inplace=inplace)


def _drop(inputs: Tensor, numbers: Tensor, p: float, *, inplace: bool = False) -> Tensor:
    mask = (numbers >= p).to(inputs.dtype)
    mask.mul_(1 / (1 - p))
    return inputs.mul_(mask) if inplace else inputs * mask


def _attention(  # noqa: PLR0917 - PyTorch's signature
    uniform: Uniform,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    **options: Any,
) -> Tensor:
    if dropout_p == 0:
        return functional.scaled_dot_product_attention(query, key, value, attn_mask, is_causal=is_causal, **options)

    scale = options.get("scale")
    if scale is None:
        scale = 1 / math.sqrt(query.shape[-1])
    scores = (query * scale) @ key.mT
    if is_causal:
        attn_mask = torch.ones(scores.shape[-2:], dtype=torch.bool).tril()
    if attn_mask is None:
        weights = scores.softmax(dim=-1)
    else:
        weights = _masked_softmax(scores, attn_mask)
    return _drop(weights, uniform(weights.shape), dropout_p) @ value


def _masked_softmax(scores: Tensor, mask: Tensor) -> Tensor:
    """As in PyTorch, a row that is masked entirely gets zeros, not NaN."""
    if mask.dtype == torch.bool:
        mask = torch.where(mask, 0.0, -math.inf).to(scores.dtype)
    is_empty = mask.isneginf().all(dim=-1, keepdim=True)
    masked_scores = scores + mask.masked_fill(is_empty, 0.0)
    return masked_scores.softmax(dim=-1) * is_empty.logical_not()


WITH_DROPOUT: dict[object, Callable[..., Tensor]] = {
    functional.dropout: _dropout,
    functional.dropout2d: _dropout2d,
    functional.scaled_dot_product_attention: _attention,
}
"""For each of PyTorch's functions, one that takes a ``Uniform`` before the same arguments."""
