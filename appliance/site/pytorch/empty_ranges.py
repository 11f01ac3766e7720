"""Running ranges that begin empty, with a minimum of +inf and a maximum of -inf, as those of quantization observers do.

Sites exchange only finite numbers, so an empty range travels as zeros.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

Range = tuple[str, str]
"""The names of a minimum and a maximum."""


def find_empty_ranges(buffers: Mapping[str, Tensor]) -> tuple[Range, ...]:
    """Pair each layer's buffers of only +inf with those of only -inf. A single one may well be a constant."""
    minima = defaultdict(list)
    maxima = defaultdict(list)
    for name, buffer in buffers.items():
        layer, _, _ = name.rpartition(".")
        if _has_only(buffer, math.inf):
            minima[layer].append(name)
        elif _has_only(buffer, -math.inf):
            maxima[layer].append(name)

    ranges: list[Range] = []
    for layer, names in minima.items():
        ranges += zip(names, maxima[layer], strict=False)
    return tuple(ranges)


def encode_empty_ranges(tensors: Mapping[str, Tensor], ranges: Iterable[Range]) -> dict[str, Tensor]:
    return _replace(tensors, ranges, old=(math.inf, -math.inf), new=(0.0, 0.0))


def decode_empty_ranges(tensors: Mapping[str, Tensor], ranges: Iterable[Range]) -> dict[str, Tensor]:
    return _replace(tensors, ranges, old=(0.0, 0.0), new=(math.inf, -math.inf))


def _replace(
    tensors: Mapping[str, Tensor], ranges: Iterable[Range], *, old: tuple[float, float], new: tuple[float, float]
) -> dict[str, Tensor]:
    replaced = dict(tensors)
    for names in ranges:
        if all(name in tensors and _has_only(tensors[name], value) for name, value in zip(names, old, strict=True)):
            for name, value in zip(names, new, strict=True):
                replaced[name] = torch.full_like(tensors[name], value)
    return replaced


def _has_only(tensor: Tensor, value: float) -> bool:
    if not tensor.is_floating_point() or tensor.layout is not torch.strided or not tensor.numel():
        return False
    return bool((tensor == value).all())
