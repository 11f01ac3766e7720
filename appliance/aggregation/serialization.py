"""Model serialization: a canonical writer and a strict zero-copy reader for the safetensors format.

Format (safetensors 0.x, https://github.com/huggingface/safetensors): the header length (8 bytes, little-endian); the
JSON header, ``{name: {"dtype", "shape", "data_offsets": [begin, end]}}``, padded with spaces; the tensor data.

The safetensors library is not used, for two reasons. Its readers copy every tensor, so an aggregator would hold each
update twice. And a model's digest is part of the protocol, so its bytes must not depend on a library version. The tests
check both reading and writing against the library.

A global model may also carry the state of a server optimizer: one extra tensor per model tensor for each moment. The
state thus survives a leader change, because the digest covers it and a quorum stores it before the commit. Every node
can read a model with any state or none, whatever its own strategy. Updates carry no state; see
``update_validation.parse_update``.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from msgspec import Meta, Struct
from numpy.typing import NDArray

from appliance.common.errors import RemoteError
from appliance.common.zero_copy import Buffer, BufferSlice, Parts, join, read_chunks
from appliance.protocol.base import decode_with
from appliance.protocol.model_metadata import ModelLayout, TensorLayout

Array = NDArray[np.float32]
Arrays = dict[str, Array]
"""A model's tensors by name, float32."""

_DTYPES: dict[str, np.dtype[Any]] = {"F32": np.dtype("<f4"), "F16": np.dtype("<f2"), "I8": np.dtype("i1")}
"""Keyed by safetensors dtype name. Models use F32; the others occur in compressed updates."""
_LENGTH_BYTES = 8
MAX_HEADER_BYTES = 16 * 2**20
"""Header limit for models from this site's own trainer; enough for 100,000 tensors."""
MAX_METADATA_BYTES = 256 * 1024
"""Limit on the encoded schema in a model's header (``model_schema``)."""
_UNREADABLE_HEADER = "not a safetensors model: the header can't be read"
_METADATA = "__metadata__"
_Offset = Annotated[int, Meta(ge=0, lt=2**53)]


class HeaderEntry(Struct, frozen=True, forbid_unknown_fields=True):
    """A tensor in a header. Its offsets count from the end of the header."""

    dtype: str
    shape: tuple[_Offset, ...]
    data_offsets: tuple[_Offset, _Offset]


_decoder: msgspec.json.Decoder[dict[str, msgspec.Raw]] = msgspec.json.Decoder(dict[str, msgspec.Raw])
_entry_decoder: msgspec.json.Decoder[HeaderEntry] = msgspec.json.Decoder(HeaderEntry)


Metadata = Mapping[str, str]
"""The string metadata in a safetensors header."""


def serialize(arrays: Mapping[str, NDArray[Any]], layout: ModelLayout, metadata: Metadata | None = None) -> bytes:
    """Serialize tensors to safetensors bytes. The same arrays give the same bytes on every node.

    Args:
        arrays: exactly the tensors of ``layout``, with matching shapes and dtypes.
        layout: sorted by name; tensors are written in this order.
        metadata: written in iteration order.

    Raises:
        ValueError: the arrays do not match the layout.
    """
    parts = serialize_parts(arrays, layout, metadata)
    size = sum(map(len, parts))
    return join(parts, size)


def serialize_arrays(arrays: Mapping[str, Array], metadata: Metadata | None = None) -> bytes:
    """Like ``serialize``, for a model that has the layout of its arrays."""
    layout = tuple(TensorLayout(name=name, dtype="F32", shape=arrays[name].shape) for name in sorted(arrays))
    return serialize(arrays, layout, metadata)


def serialize_parts(arrays: Mapping[str, NDArray[Any]], layout: ModelLayout, metadata: Metadata | None = None) -> Parts:
    """Like ``serialize``, but return the header and a view of each array, without copying them."""
    if len(arrays) != len(layout):
        raise ValueError(f"got {len(arrays)} tensors, but the layout has {len(layout)}")

    header = encode_header(layout, metadata)
    views = [_tensor_bytes(arrays[tensor.name], tensor) for tensor in layout]
    return header, *views


def parse(content: bytes | memoryview, *layouts: ModelLayout) -> Arrays:
    """Return the tensors as read-only views that keep ``content`` alive. Their values are not validated.

    F32 tensors are returned as float32. Alignment depends on the sender's header.

    Args:
        content: the complete serialized model.
        layouts: one or more layouts, each with a different number of tensors. The content must match one exactly.

    Raises:
        RemoteError: the content is malformed or matches no layout. The reason never quotes the content.
    """
    arrays = {}
    for tensor, offset in _locate_tensors(content, layouts):
        values = np.frombuffer(content, _DTYPES[tensor.dtype], count=element_count(tensor), offset=offset)
        arrays[tensor.name] = values.reshape(tensor.shape)
    return arrays


def tensor_buffers(content: Buffer, *layouts: ModelLayout) -> dict[str, Buffer]:
    """Like ``parse``, but read only the header, and return each tensor's bytes."""
    source = memoryview(content) if isinstance(content, bytes) else content
    buffers: dict[str, Buffer] = {}
    for tensor, offset in _locate_tensors(content, layouts):
        end = offset + _tensor_size(tensor)
        buffers[tensor.name] = BufferSlice(source, offset, end)
    return buffers


def _locate_tensors(content: Buffer, layouts: Sequence[ModelLayout]) -> list[tuple[TensorLayout, int]]:
    """Return the tensors of the layout that the content matches, each with its offset. Raises RemoteError."""
    entries, start = _read_header(content, layouts)
    layout = _select_layout(layouts, len(entries))

    if missing := [tensor.name for tensor in layout if tensor.name not in entries]:
        raise RemoteError(f"the model lacks the tensor {missing[0]}")
    if len(entries) > len(layout):
        raise RemoteError(f"the model has {len(entries)} tensors, and {len(layout)} are expected")
    for tensor in layout:
        _check_entry(entries[tensor.name], tensor)
    _check_coverage(entries, len(content) - start)

    located = []
    for tensor in layout:
        begin, _ = entries[tensor.name].data_offsets
        located.append((tensor, start + begin))
    return located


def _select_layout(layouts: Sequence[ModelLayout], tensor_count: int) -> ModelLayout:
    """Return the layout with this many tensors, or else the first layout, against which the mismatch is reported."""
    for layout in layouts:
        if len(layout) == tensor_count:
            return layout
    return layouts[0]


def read_layout(content: Buffer) -> ModelLayout:
    """Read a model's layout from its header, without touching the tensor data.

    Raises:
        RemoteError: the content is not a model of float32 tensors, or is truncated.
    """
    entries, start = _parse_entries(content, MAX_HEADER_BYTES)
    layout = tuple(TensorLayout(name=name, dtype="F32", shape=entries[name].shape) for name in sorted(entries))
    for tensor in layout:
        _check_entry(entries[tensor.name], tensor)
    _check_coverage(entries, len(content) - start)
    return layout


def read_entries(content: Buffer) -> tuple[dict[str, HeaderEntry], int]:
    """Return the entries of a file with any dtypes, and the offset of the tensor data.

    Raises:
        RemoteError: the header is malformed, or the tensors don't cover the data exactly.
    """
    entries, start = _parse_entries(content, MAX_HEADER_BYTES)
    _check_coverage(entries, len(content) - start)
    return entries, start


def read_metadata(content: Buffer) -> dict[str, str]:
    """Read a model's metadata. Raises RemoteError if the header is malformed."""
    entries, _ = _parse_raw_entries(content, MAX_HEADER_BYTES)
    raw = entries.get(_METADATA)
    if raw is None:
        return {}

    try:
        return msgspec.json.decode(raw, type=dict[str, str])
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise RemoteError("not a safetensors model: its metadata can't be read") from None


def with_metadata(content: Buffer, metadata: Metadata) -> Iterator[bytes | memoryview]:
    """Yield a model in chunks, with its metadata replaced. Raises like ``read_layout``."""
    return with_tensors(content, {}, metadata)


def with_tensors(content: Buffer, arrays: Mapping[str, Array], metadata: Metadata) -> Iterator[bytes | memoryview]:
    """Like ``with_metadata``, and replace some tensors by arrays of the same shapes."""
    layout = read_layout(content)
    yield encode_header(layout, metadata)
    buffers = tensor_buffers(content, layout)
    for tensor in layout:
        if tensor.name in arrays:
            yield _tensor_bytes(arrays[tensor.name], tensor)
        else:
            yield from read_chunks(buffers[tensor.name])


def element_count(tensor: TensorLayout) -> int:
    """Return the number of elements in a tensor."""
    return math.prod(tensor.shape)


def data_size(layout: ModelLayout) -> int:
    """Return the total size of a model's tensor data in bytes."""
    return sum(map(_tensor_size, layout))


def _tensor_size(tensor: TensorLayout) -> int:
    return element_count(tensor) * _DTYPES[tensor.dtype].itemsize


def tensor_offsets(layout: ModelLayout, header_bytes: int) -> dict[str, int]:
    """Return the offset at which ``serialize`` writes each tensor, after a header of this length."""
    offsets = {}
    offset = header_bytes
    for tensor in layout:
        offsets[tensor.name] = offset
        offset += _tensor_size(tensor)
    return offsets


def encode_header(layout: ModelLayout, metadata: Metadata | None = None) -> bytes:
    """Return the length prefix and the header, padded to a multiple of 8 bytes to align the tensor data."""
    sized = ((tensor.name, tensor.dtype, tensor.shape, _tensor_size(tensor)) for tensor in layout)
    return encode_sized_header(sized, metadata)


def encode_sized_header(tensors: Iterable[tuple[str, str, tuple[int, ...], int]], metadata: Metadata | None) -> bytes:
    """Like ``encode_header``, for any dtypes. Each tensor is given as its name, dtype, shape and size in bytes."""
    entries: dict[str, HeaderEntry | Metadata] = {}
    if metadata:
        entries[_METADATA] = metadata

    begin = 0
    for name, dtype, shape, size in tensors:
        end = begin + size
        entries[name] = HeaderEntry(dtype=dtype, shape=shape, data_offsets=(begin, end))
        begin = end

    text = msgspec.json.encode(entries)
    padding = -len(text) % 8
    text += b" " * padding
    return len(text).to_bytes(_LENGTH_BYTES, "little") + text


def _tensor_bytes(array: NDArray[Any], tensor: TensorLayout) -> memoryview:
    has_expected_dtype = tensor.dtype in _DTYPES and array.dtype == _DTYPES[tensor.dtype]
    if not has_expected_dtype or array.shape != tensor.shape:
        raise ValueError(
            f"{tensor.name} is {array.dtype}{array.shape}, but the layout expects {tensor.dtype}{tensor.shape}"
        )
    flat = np.ascontiguousarray(array).reshape(-1)
    return flat.view(np.uint8).data


def _read_header(content: Buffer, layouts: Sequence[ModelLayout]) -> tuple[dict[str, HeaderEntry], int]:
    """Return the header entries by name, and the offset of the tensor data."""
    # Reject a header longer than these layouts can need before parsing it: parsed JSON takes many times its size.
    longest = max(len(encode_header(layout)) for layout in layouts)
    max_bytes = MAX_METADATA_BYTES + 4096 + 4 * longest
    return _parse_entries(content, max_bytes)


def _parse_entries(content: Buffer, max_bytes: int) -> tuple[dict[str, HeaderEntry], int]:
    """Return the tensors' entries in a header of at most ``max_bytes``, and the offset of the tensor data."""
    raw, start = _parse_raw_entries(content, max_bytes)
    raw.pop(_METADATA, None)
    entries = {name: decode_with(_entry_decoder, entry, _UNREADABLE_HEADER) for name, entry in raw.items()}
    return entries, start


def _parse_raw_entries(content: Buffer, max_bytes: int) -> tuple[dict[str, msgspec.Raw], int]:
    """Return the header's undecoded entries, including the metadata, and the offset of the tensor data."""
    length = int.from_bytes(content[:_LENGTH_BYTES], "little")
    header_end = _LENGTH_BYTES + length
    if header_end > len(content) or length > max_bytes:
        raise RemoteError("not a safetensors model: the header's length is wrong")

    entries = decode_with(_decoder, content[_LENGTH_BYTES:header_end], _UNREADABLE_HEADER)
    return entries, header_end


def _check_entry(entry: HeaderEntry, tensor: TensorLayout) -> None:
    if entry.dtype != tensor.dtype:
        raise RemoteError(f"the tensor {tensor.name} is not of type {tensor.dtype}")
    if entry.shape != tensor.shape:
        raise RemoteError(f"the tensor {tensor.name} is not of shape {list(tensor.shape)}")
    begin, end = entry.data_offsets
    if end - begin != _tensor_size(tensor):
        raise RemoteError(f"the size of the tensor {tensor.name} does not match its shape")


def _check_coverage(entries: dict[str, HeaderEntry], available: int) -> None:
    """Check that the tensors cover the data section exactly: no gaps, overlaps or trailing bytes."""
    position = 0
    for begin, end in sorted(entry.data_offsets for entry in entries.values()):
        if begin != position:
            raise RemoteError("not a safetensors model: its tensors overlap or leave a gap")
        position = end

    if position > available:
        raise RemoteError("the model is truncated")
    if position < available:
        raise RemoteError("the model has bytes after its last tensor")


Moment = Literal["first", "second"]
STATE_PREFIX = "aggregation."
"""Name prefix of optimizer state tensors. Model tensors must not use it."""

_STATES: tuple[tuple[Moment, ...], ...] = ((), ("first",), ("first", "second"))
"""The server optimizer states that a model can carry: none, momentum (FedAvgM), or both moments (FedAdam, FedYogi)."""


def state_name(moment: Moment, tensor: str) -> str:
    """Return the name of the tensor that stores the server optimizer's first or second moment for a model tensor."""
    return f"{STATE_PREFIX}{moment}/{tensor}"


def read_network_layout(content: Buffer) -> ModelLayout:
    """Read a global model's layout, excluding optimizer state. Raises like ``read_layout``."""
    return tuple(tensor for tensor in read_layout(content) if not tensor.name.startswith(STATE_PREFIX))


def model_layouts(layout: ModelLayout) -> list[ModelLayout]:
    """Return the layouts that a global model of this network can have: one for each kind of optimizer state."""
    return [layout_with_state(moments, layout) for moments in _STATES]


def parse_model(content: bytes | memoryview, layout: ModelLayout) -> Arrays:
    """Like ``parse``, but also accept and return optimizer state.

    Raises:
        RemoteError: the content does not match the layout, or has incomplete optimizer state.
    """
    return parse(content, *model_layouts(layout))


def network_arrays(model: bytes | memoryview) -> Arrays:
    """Return the tensors of a global model, without the server optimizer's state. Raises RemoteError."""
    layout = read_network_layout(model)
    arrays = parse_model(model, layout)
    return {tensor.name: arrays[tensor.name] for tensor in layout}


def has_state(arrays: Mapping[str, object], moments: tuple[Moment, ...], layout: ModelLayout) -> bool:
    """Return whether a model from ``parse_model`` carries server optimizer state with exactly these moments."""
    return len(arrays) == len(layout_with_state(moments, layout))


def layout_with_state(moments: tuple[Moment, ...], layout: ModelLayout) -> ModelLayout:
    """Return the layout of a global model of this network that carries these moments."""
    tensors = list(layout)
    for moment in moments:
        for tensor in layout:
            name = state_name(moment, tensor.name)
            tensors.append(TensorLayout(name=name, dtype=tensor.dtype, shape=tensor.shape))
    tensors.sort(key=lambda tensor: tensor.name)
    return tuple(tensors)
