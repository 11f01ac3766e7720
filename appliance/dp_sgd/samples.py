"""Batches of one sample: their signatures, their stacks, and synthetic ones."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from appliance.tensors.nested_tensors import Nested, map_tensors, tensors_in

Sample = tuple[Nested, Nested]
"""The inputs and the target of a batch of one sample."""
SampleLoss = Callable[[Nested, Nested], Tensor]


def find_signature(value: Any) -> Hashable | None:
    """Return a sample's structure, shapes and dtypes; None unless it consists of plain tensors on the CPU."""
    value_type = type(value)
    if value_type is Tensor:
        is_plain = value.layout is torch.strided and value.is_cpu
        if not is_plain or value.is_nested or value.requires_grad:
            return None
        return value.dtype, value.shape

    if value_type is dict:
        items = value.items()
    elif value_type in (tuple, list):
        items = enumerate(value)
    else:
        return None

    signature: list[object] = [value_type]
    for key, item in items:
        part = find_signature(item)
        if part is None:
            return None
        signature += [key, part]
    return tuple(signature)


def stack(samples: Sequence[Sample]) -> Sample:
    """Stack samples of one signature along a new first axis."""
    columns = zip(*map(tensors_in, samples), strict=True)
    stacked: Sample = map_tensors(lambda _: torch.stack(next(columns)), samples[0])
    return stacked


def synthesize(sample: Sample) -> Sample:
    """Return a sample of the same signature. Its target is 0, which is valid as a label and as a probability."""
    inputs, target = sample
    generator = torch.Generator().manual_seed(0)

    def zeros(tensor: Tensor) -> Tensor:
        return tensor.new_zeros(tensor.shape)  # zeros_like would copy the sample's strides

    def synthesize_input(tensor: Tensor) -> Tensor:
        if tensor.is_floating_point():
            return torch.rand(tensor.shape, dtype=tensor.dtype, generator=generator).to(tensor.device)
        return zeros(tensor)

    return map_tensors(synthesize_input, inputs), map_tensors(zeros, target)
