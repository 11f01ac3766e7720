"""Training checkpoints: capturing and restoring weights, optimizer state and progress, and storing them durably.

The sample order is not stored, because it is derived from the seed, round, epoch and shard. A run that resumes from a
checkpoint therefore produces the same bytes as an uninterrupted one.
"""

import hashlib
import math
import mmap
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np
import torch
from msgspec import Meta, Struct
from torch import Tensor

from appliance.aggregation.serialization import Array, parse, read_layout, serialize_parts
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, Round
from appliance.common.zero_copy import Parts, join
from appliance.protocol.model_metadata import TensorLayout
from appliance.system.checksummed import Absent, read_checksummed
from appliance.system.files import prepare_directory, remove_durably, write_atomically
from appliance.trainer.training.optimizers import LocalOptimizer
from appliance.trainer.training.shared_tensors import Network


class TrainingState(Struct, frozen=True):
    """A snapshot of a training run between two mini-batches.

    Attributes:
        epoch: the current epoch, zero-based.
        batches: the number of completed mini-batches in this epoch.
        tensors: safetensors bytes, with ``model.NAME`` for the network and ``steps.NAME`` for the optimizer. For dtypes
            other than float32, see ``_pack_tensor``. With Adam, this is three times the size of the model.
    """

    epoch: int
    batches: int
    tensors: bytes | memoryview


class StateView(Struct, frozen=True):
    """A ``TrainingState`` that shares memory with the run's tensors, so it is valid only until the next mini-batch."""

    epoch: int
    batches: int
    tensors: Parts

    def copy(self) -> TrainingState:
        """Return a snapshot that stays valid."""
        size = sum(len(part) for part in self.tensors)
        return TrainingState(epoch=self.epoch, batches=self.batches, tensors=join(self.tensors, size))


_MODEL_PREFIX = "model."
_OPTIMIZER_PREFIX = "steps."
_SEPARATOR = "\0"
"""Separates name, dtype and shape of a packed tensor. It does not occur in PyTorch's tensor names."""
_FLOAT32_BYTES = 4

CheckpointCallback = Callable[[Callable[[], StateView]], None]
"""Called on the training thread after each mini-batch. Its argument is a function that returns the run's state. That
function and the state may be used only during the call."""


def view_state(network: Network, optimizer: LocalOptimizer, epoch: int, batches: int) -> StateView:
    """Return the state of the network and the optimizer, without copying the tensors that are on the CPU."""
    tensors = {}
    for name, tensor in network.state_dict().items():
        tensors[_MODEL_PREFIX + name] = tensor
    for name, tensor in optimizer.state_dict().items():
        tensors[_OPTIMIZER_PREFIX + name] = tensor
    return StateView(epoch=epoch, batches=batches, tensors=_serialize_parts(tensors))


def serialize_tensors(tensors: Mapping[str, Tensor]) -> bytes:
    """Return tensors of any dtype as safetensors bytes, exactly."""
    return b"".join(_serialize_parts(tensors))


def parse_tensors(content: bytes) -> Mapping[str, Tensor]:
    """Reverse ``serialize_tensors``. Raises RemoteError."""
    arrays = parse(content, read_layout(content))
    return _LazyTensors(arrays, prefix="")


def _serialize_parts(tensors: Mapping[str, Tensor]) -> Parts:
    arrays = {}
    for name, tensor in tensors.items():
        packed_name, array = _pack_tensor(name, tensor.detach().cpu())
        arrays[packed_name] = array

    layout = tuple(TensorLayout(name=name, dtype="F32", shape=arrays[name].shape) for name in sorted(arrays))
    return serialize_parts(arrays, layout)


def _pack_tensor(name: str, tensor: Tensor) -> tuple[str, Array]:
    """Return the name and the float32 array under which a tensor is stored.

    The bytes of any other dtype are reinterpreted as float32, and the dtype and the shape are appended to the name.
    """
    if tensor.dtype == torch.float32:
        return name, tensor.numpy()

    flat = tensor.contiguous().reshape(-1)
    content = flat.view(torch.uint8).numpy().tobytes()
    padding = bytes(-len(content) % _FLOAT32_BYTES)
    array = np.frombuffer(content + padding, np.float32)

    shape = "x".join(map(str, tensor.shape))
    dtype_name = str(tensor.dtype).removeprefix("torch.")
    packed_name = _SEPARATOR.join([name, dtype_name, shape])
    return packed_name, array


def _unpack_tensor(packed_name: str, array: Array) -> Tensor:
    """Return a copy of the tensor that ``_pack_tensor`` has packed."""
    if _SEPARATOR not in packed_name:
        return torch.tensor(array)

    _, _, suffix = packed_name.partition(_SEPARATOR)
    dtype_name, _, shape_text = suffix.partition(_SEPARATOR)
    dtype = getattr(torch, dtype_name)
    shape = [int(size) for size in shape_text.split("x") if size]
    if not isinstance(dtype, torch.dtype):
        raise TypeError(f"{dtype_name} is not a tensor's dtype")

    unpadded_size = math.prod(shape) * dtype.itemsize
    content = bytearray(array.tobytes()[:unpadded_size])
    if not content:
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(content, dtype=dtype).reshape(shape)


class _LazyTensors(Mapping[str, Tensor]):
    """A snapshot's tensors whose names have a prefix. Each is unpacked on access, so they are never all copied."""

    def __init__(self, arrays: Mapping[str, Array], prefix: str) -> None:
        self._packed: dict[str, tuple[str, Array]] = {}
        for packed_name, array in arrays.items():
            if packed_name.startswith(prefix):
                name, _, _ = packed_name.partition(_SEPARATOR)
                self._packed[name.removeprefix(prefix)] = (packed_name, array)

    def __getitem__(self, name: str) -> Tensor:
        packed_name, array = self._packed[name]
        return _unpack_tensor(packed_name, array)

    def __iter__(self) -> Iterator[str]:
        return iter(self._packed)

    def __len__(self) -> int:
        return len(self._packed)


def restore_state(state: TrainingState, network: Network, optimizer: LocalOptimizer) -> None:
    """Load a snapshot into a network and its optimizer. Raises RemoteError if it does not match them."""
    arrays = parse(state.tensors, read_layout(state.tensors))
    try:
        network.load_state_dict(_LazyTensors(arrays, _MODEL_PREFIX))
        optimizer.load_state_dict(_LazyTensors(arrays, _OPTIMIZER_PREFIX))
    # PyTorch raises any of these for a mismatched state.
    except (KeyError, AttributeError, RuntimeError, TypeError, ValueError, OperatorError) as error:
        raise RemoteError("the checkpoint belongs to a different network or optimizer") from error


_MAGIC = b"p2pfl-node checkpoint 1\n"
_LENGTH_BYTES = 4
_HEARTBEAT_BYTES = 64 * 2**20

_Heartbeat = Callable[[], object]

_Count = Annotated[int, Meta(ge=0, lt=2**62)]


class TrainingId(Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies a training run by its inputs: runs with the same id produce the same bytes.

    Attributes:
        round: the round number.
        base: the digest of the base model, which is the global model that training starts from.
        origin: a digest of the settings and the training data (``Trainer.config_digest``).
    """

    round: Round
    base: Digest
    origin: Digest


class CheckpointHeader(Struct, frozen=True, forbid_unknown_fields=True):
    """The training run that a checkpoint belongs to, and its progress.

    Attributes:
        epoch: the current epoch, zero-based.
        batches: the number of completed mini-batches in this epoch.
    """

    training: TrainingId
    epoch: _Count
    batches: _Count


_header_decoder = msgspec.msgpack.Decoder(CheckpointHeader)


class Checkpoint(Struct, frozen=True):
    """A checkpoint's header and its tensors as safetensors bytes."""

    header: CheckpointHeader
    tensors: bytes | memoryview


class CheckpointStore:
    """Durably stores the current run's checkpoint, so that a restart loses at most a few minutes of training.

    Uses a dedicated directory, which is created if missing. Methods raise StateError.

    The checksummed file contains the header's length (4 bytes, little-endian), the header as msgpack, and the tensors.
    A large model's checkpoint takes minutes, so ``save`` and ``load`` call ``heartbeat`` as they make progress.
    """

    def __init__(self, directory: Path, name: str = "checkpoint") -> None:
        self._path = directory / name
        prepare_directory(directory)

    def exists(self) -> bool:
        return self._path.exists()

    def save(self, header: CheckpointHeader, *tensors: bytes | memoryview, heartbeat: _Heartbeat | None = None) -> None:
        """Durably replace the checkpoint. ``tensors`` are the parts of its safetensors bytes; they are not copied."""
        encoded = msgspec.msgpack.encode(header)
        length = len(encoded).to_bytes(_LENGTH_BYTES, "little")
        payload = (length + encoded, *tensors)
        checksum = _checksum(payload, heartbeat)
        write_atomically(self._path, _chunks((_MAGIC, checksum, *payload), heartbeat))

    def load(self, heartbeat: _Heartbeat | None = None) -> Checkpoint | Absent:
        """Return the checkpoint. A corrupt file is quarantined and reported as absent, so training starts over."""
        if mapped := self._load_mapped(heartbeat):
            return mapped
        return read_checksummed(self._path, _MAGIC, _decode) or Absent("there is no checkpoint")

    def _load_mapped(self, heartbeat: _Heartbeat | None) -> Checkpoint | None:
        """Return an intact checkpoint from a memory map, or None to leave the diagnosis to ``read_checksummed``.

        The kernel can reclaim mapped pages, so a run that fits in the memory limit can also resume within it.
        """
        try:
            with self._path.open("rb") as file:
                mapping = mmap.mmap(file.fileno(), length=0, access=mmap.ACCESS_READ)
            content = memoryview(mapping)

            payload_start = len(_MAGIC) + hashlib.sha256().digest_size
            payload = content[payload_start:]
            checksum = _checksum([payload], heartbeat)
            if content[:payload_start] != _MAGIC + checksum:
                return None
            return _decode(payload)
        except (OSError, ValueError, RecursionError, msgspec.MsgspecError):
            return None

    def delete(self) -> None:
        """Durably delete the checkpoint, if there is one."""
        if self._path.exists():
            remove_durably(self._path)


def _chunks(parts: Iterable[bytes | memoryview], heartbeat: _Heartbeat | None) -> Iterator[memoryview]:
    """Yield the parts in chunks, and call ``heartbeat`` whenever the caller has consumed ``_HEARTBEAT_BYTES``."""
    consumed = 0
    for part in parts:
        for start in range(0, len(part), _HEARTBEAT_BYTES):
            chunk = memoryview(part)[start : start + _HEARTBEAT_BYTES]
            yield chunk
            consumed += len(chunk)
            if heartbeat is not None and consumed >= _HEARTBEAT_BYTES:
                consumed = 0
                heartbeat()


def _checksum(parts: Iterable[bytes | memoryview], heartbeat: _Heartbeat | None) -> bytes:
    hasher = hashlib.sha256()
    for chunk in _chunks(parts, heartbeat):
        hasher.update(chunk)
    return hasher.digest()


def _decode(content: memoryview) -> Checkpoint:
    header_length = int.from_bytes(content[:_LENGTH_BYTES], "little")
    header_end = _LENGTH_BYTES + header_length
    header = _header_decoder.decode(content[_LENGTH_BYTES:header_end])
    return Checkpoint(header=header, tensors=content[header_end:])
