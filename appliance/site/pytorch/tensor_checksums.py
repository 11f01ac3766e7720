"""Cheap checksums that show whether a tensor has changed."""

from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from appliance.site.float32_conversion import split_tensor
from appliance.site.wrapped_tensors import inner_tensors

_INTEGERS_BY_SIZE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_WIDENED_VALUES = 255


class Checksum(NamedTuple):
    """``total`` is a sum of the elements' bits as integers. It is exact, and so equal on all devices."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    total: int

    def has_other_values(self, earlier: "Checksum") -> bool:
        """Return False also after a change of the shape or the dtype, as when a layer quantizes or casts itself."""
        return (self.shape, self.dtype) == (earlier.shape, earlier.dtype) and self.total != earlier.total


def compute_checksum(tensor: Tensor) -> Checksum:
    total = 0
    for values in plain_tensors(tensor):
        bits = values.view(_INTEGERS_BY_SIZE[values.element_size()])
        # A sum of 32 bits may wrap around, and saves the conversion to 64, which takes most of the time.
        dtype = torch.int32 if bits.dtype == torch.int32 else torch.int64
        parts = list(split_tensor(bits))
        total += int(sum(part.sum(dtype=dtype) for part in parts))
        total += int(parts[0].flatten()[:_WIDENED_VALUES].sum())  # doubling 512 floats adds exactly 2**32
    return Checksum(shape=tuple(tensor.shape), dtype=tensor.dtype, total=total)


def plain_tensors(tensor: Tensor) -> Iterator[Tensor]:
    """Yield dense tensors of real numbers that hold a tensor's values, whatever its class and its layout."""
    for inner in inner_tensors(tensor):
        values = inner.detach()
        if values.is_meta:
            continue
        if values.is_quantized:
            values = values.int_repr()
        if values.layout is not torch.strided:
            values = values.to_sparse().coalesce().values()
        if values.is_complex():
            values = torch.view_as_real(values.resolve_conj())
        yield values.resolve_neg()
