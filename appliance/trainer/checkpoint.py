"""Training checkpoints: capturing and restoring weights, optimizer state and progress, and storing them durably.

The sample order is not stored, because it is derived from the seed, round, epoch and shard. A run that resumes from a
checkpoint therefore produces the same bytes as an uninterrupted one.
"""

import hashlib
import math
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np
import torch
from msgspec import Meta, Struct
from torch import Tensor

from appliance.aggregation.serialization import Array, layout_of, parse, serialise
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, Round, digest_of
from appliance.common.model_metadata import TensorLayout
from appliance.common.settings import Training
from appliance.storage.checksummed import Absent, read_checked, write_checked
from appliance.storage.files import open_folder, remove_durably
from appliance.trainer.optimizers import LocalOptimizer
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.shared_tensors import Network
from appliance.trainer.task import Task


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


_MODEL, _STEPS = "model.", "steps."
_AS = "\0"
"""Separates name, dtype and shape of a packed tensor. It does not occur in PyTorch's tensor names."""

SaveState = Callable[[Callable[[], TrainingState]], None]
"""Called on the training thread after each mini-batch, with a capture function that is valid only during the call."""


def origin(settings: Training, threads: int, device: str, samples: Digest, plan: PrivacyPlan | None = None) -> Digest:
    """Return a digest of all inputs that determine a run's result, except the round and the base model.

    Args:
        samples: the result of ``samples_digest``.
        plan: the privacy plan, if the study has a privacy budget.
    """
    return digest_of(msgspec.json.encode((settings, threads, device, samples, plan)))


def samples_digest(task: Task, fingerprint: str) -> Digest:
    """Return a digest of the task and this site's training set."""
    content = hashlib.sha256(msgspec.json.encode((fingerprint, task.shard)))
    content.update(task.training.digest())
    return f"sha256:{content.hexdigest()}"


def capture(network: Network, steps: LocalOptimizer, epoch: int, batches: int) -> TrainingState:
    """Return a snapshot of the network and the optimizer. All tensors are copied."""
    tensors = {
        **{f"{_MODEL}{name}": tensor for name, tensor in network.state().items()},
        **{f"{_STEPS}{name}": tensor for name, tensor in steps.state().items()},
    }
    arrays = dict(_packed(name, tensor.detach().cpu()) for name, tensor in tensors.items())
    layout = tuple(TensorLayout(name, "F32", arrays[name].shape) for name in sorted(arrays))
    return TrainingState(epoch, batches, serialise(arrays, layout))


def _packed(name: str, tensor: Tensor) -> tuple[str, Array]:
    """Return a tensor as a float32 array. Other dtypes are reinterpreted, with dtype and shape appended to the name."""
    if tensor.dtype == torch.float32:
        return name, tensor.numpy()
    content = tensor.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
    shape = "x".join(map(str, tensor.shape))
    kind = str(tensor.dtype).removeprefix("torch.")
    return f"{name}{_AS}{kind}{_AS}{shape}", np.frombuffer(content + bytes(-len(content) % 4), np.float32)


def _unpacked(name: str, array: Array) -> tuple[str, Tensor]:
    name, is_packed, about = name.partition(_AS)
    if not is_packed:
        return name, torch.tensor(array)
    kind, _, text = about.partition(_AS)
    dtype, shape = getattr(torch, kind), [int(size) for size in text.split("x") if size]
    if not isinstance(dtype, torch.dtype):
        raise TypeError(f"{kind} is not a tensor's dtype")
    content = bytearray(array.tobytes()[: math.prod(shape) * dtype.itemsize])
    return name, torch.frombuffer(content, dtype=dtype).reshape(shape) if content else torch.empty(shape, dtype=dtype)


def restore(state: TrainingState, network: Network, steps: LocalOptimizer) -> None:
    """Load a snapshot into a network and its optimizer. Raises RemoteError if it does not match them."""
    arrays = parse(state.tensors, layout_of(state.tensors))
    try:
        tensors = dict(_unpacked(name, array) for name, array in arrays.items())
        model, kept = (
            {name.removeprefix(kind): tensor for name, tensor in tensors.items() if name.startswith(kind)}
            for kind in (_MODEL, _STEPS)
        )
        network.put(model)
        steps.restore(kept)
    # PyTorch raises any of these for a mismatched state.
    except (KeyError, AttributeError, RuntimeError, TypeError, ValueError, OperatorError) as error:
        raise RemoteError("the checkpoint belongs to a different network or optimizer") from error


_MAGIC = b"p2pfl-node checkpoint 1\n"
_LENGTH_BYTES = 4

_Count = Annotated[int, Meta(ge=0, lt=2**62)]


class TrainingId(Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies a training run by its inputs: runs with the same id produce the same bytes.

    Attributes:
        round, base: the round and its base model.
        origin: a digest of the settings and the training data (``config_digest``).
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
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / "checkpoint"
        open_folder(folder)

    def put(self, checkpoint: Checkpoint) -> None:
        """Durably replace the checkpoint, without copying its tensors."""
        header = msgspec.msgpack.encode(checkpoint.header)
        start = len(header).to_bytes(_LENGTH_BYTES, "little") + header
        write_checked(self._path, _MAGIC, start, checkpoint.tensors)

    def get(self) -> Checkpoint | Absent:
        """Return the checkpoint. A corrupt file is quarantined and reported as absent, so training starts over."""
        return read_checked(self._path, _MAGIC, _decode) or Absent("there is no checkpoint")

    def drop(self) -> None:
        """Durably delete the checkpoint, if there is one."""
        remove_durably(self._path)


def _decode(content: memoryview) -> Checkpoint:
    end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    return Checkpoint(_header_decoder.decode(content[_LENGTH_BYTES:end]), content[end:])
