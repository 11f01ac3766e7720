"""Reads and composes safetensors files of any dtypes, without loading their tensors.

``aggregation.serialization`` reads and writes the header. Its arrays have only the dtypes that nodes exchange.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation.serialization import HeaderEntry, encode_sized_header, read_entries
from appliance.common.errors import RemoteError
from appliance.common.zero_copy import Buffer, BufferChain, BufferSlice, join, read_chunks

DTYPES: dict[str, np.dtype[Any]] = {
    "F64": np.dtype("<f8"),
    "F32": np.dtype("<f4"),
    "F16": np.dtype("<f2"),
    "BF16": np.dtype("<u2"),
    "BOOL": np.dtype("?"),
    "U8": np.dtype("u1"),
    "U16": np.dtype("<u2"),
    "U32": np.dtype("<u4"),
    "U64": np.dtype("<u8"),
    "I8": np.dtype("i1"),
    "I16": np.dtype("<i2"),
    "I32": np.dtype("<i4"),
    "I64": np.dtype("<i8"),
}
"""The NumPy dtype in which each safetensors dtype is read. NumPy has no bfloat16, so its bits are read."""

_Conversion = Callable[[NDArray[Any]], NDArray[Any]]


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """A tensor of a file. ``dtype`` is its name in safetensors, such as "BF16"."""

    dtype: str
    shape: tuple[int, ...]
    content: Buffer

    @property
    def item_size(self) -> int:
        """The bytes of one element; 0 for an empty tensor."""
        return len(self.content) // max(1, math.prod(self.shape))

    def converted(self, dtype: str, convert: _Conversion) -> "StoredTensor":
        """Return a tensor of ``dtype``. Whenever a part of it is read, ``convert`` computes that part from this one."""
        content = _ConvertedBuffer(source=self.content, read=DTYPES[self.dtype], written=DTYPES[dtype], convert=convert)
        return StoredTensor(dtype=dtype, shape=self.shape, content=content)


@dataclass(frozen=True, slots=True, kw_only=True)
class _ConvertedBuffer:
    source: Buffer
    read: np.dtype[Any]
    written: np.dtype[Any]
    convert: _Conversion

    def __len__(self) -> int:
        return len(self.source) // self.read.itemsize * self.written.itemsize

    def __getitem__(self, part: slice, /) -> bytes:
        start, stop, _ = part.indices(len(self))
        first, skipped = divmod(start, self.written.itemsize)
        end = math.ceil(stop / self.written.itemsize)

        content = self.source[first * self.read.itemsize : end * self.read.itemsize]
        values = self.convert(np.frombuffer(content, self.read))
        converted = values.astype(self.written, copy=False).tobytes()
        return converted[skipped : skipped + stop - start]


def read_tensors(file: Buffer) -> dict[str, StoredTensor]:
    """Return a file's tensors by name. Reads only the header. Raises RemoteError if the file is malformed."""
    entries, start = read_entries(file)

    tensors = {}
    for name, entry in entries.items():
        if not _matches_shape(entry):
            raise RemoteError("not a safetensors model: a tensor's size does not match its shape")
        begin, end = entry.data_offsets
        content = BufferSlice(file, start + begin, start + end)
        tensors[name] = StoredTensor(dtype=entry.dtype, shape=entry.shape, content=content)
    return tensors


def _matches_shape(entry: HeaderEntry) -> bool:
    begin, end = entry.data_offsets
    if entry.dtype not in DTYPES:
        return begin <= end
    return end - begin == math.prod(entry.shape) * DTYPES[entry.dtype].itemsize


def compose_file(tensors: Mapping[str, StoredTensor], metadata: Mapping[str, str]) -> Buffer:
    """Return a file that reads its tensors on access. With float32 only, it has the bytes of ``serialize_arrays``."""
    names = sorted(tensors)
    if len({tensor.dtype for tensor in tensors.values()}) > 1:
        names.sort(key=lambda name: -tensors[name].item_size)  # so that each tensor is aligned

    ordered = {name: tensors[name] for name in names}
    sized = [(name, tensor.dtype, tensor.shape, len(tensor.content)) for name, tensor in ordered.items()]
    header = encode_sized_header(sized, metadata)
    contents = [tensor.content for tensor in ordered.values()]
    return BufferChain(header, *contents)


def load_bytes(file: Buffer) -> bytes:
    """Return a file's whole content, with the memory of one copy."""
    if isinstance(file, bytes):
        return file
    return join(read_chunks(file), len(file))
