"""The state of a training as bytes, and back: the weights, the optimizer's state, and how far the training has come.

The order of the samples isn't stored: it follows from seed, round, epoch and shard. So a training that goes on from
a checkpoint ends with the same bytes as one that was never interrupted.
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
    """A training between two mini-batches.

    Attributes:
        epoch: the current epoch, from 0.
        batches: how many mini-batches of this epoch are done.
        tensors: safetensors bytes: ``model.NAME`` for the network's tensors, ``steps.NAME`` for the optimizer's. Other
            types than float32 keep their bytes, see ``_packed``. With Adam, three times the model's size.
    """

    epoch: int
    batches: int
    tensors: bytes | memoryview


_MODEL, _STEPS = "model.", "steps."
_AS = "\0"
"""A character that is in no name of a PyTorch tensor."""

SaveState = Callable[[Callable[[], TrainingState]], None]
"""Is called after each mini-batch, in training's thread, with a function that captures the state during the call."""


def origin(settings: Training, threads: int, device: str, samples: Digest, plan: PrivacyPlan | None = None) -> Digest:
    """Return a digest of everything that a training's result depends on, except its round and its base model.

    Args:
        samples: from ``samples_digest``.
        plan: the plan of the noise, if the study has a privacy budget.
    """
    return digest_of(msgspec.json.encode((settings, threads, device, samples, plan)))


def samples_digest(task: Task, fingerprint: str) -> Digest:
    """Return a digest of a task and of all rows that this site learns from."""
    content = hashlib.sha256(msgspec.json.encode((fingerprint, task.shard)))
    content.update(task.training.digest())
    return f"sha256:{content.hexdigest()}"


def capture(network: Network, steps: LocalOptimizer, epoch: int, batches: int) -> TrainingState:
    """Return the state, with a copy of all tensors."""
    tensors = {
        **{f"{_MODEL}{name}": tensor for name, tensor in network.state().items()},
        **{f"{_STEPS}{name}": tensor for name, tensor in steps.state().items()},
    }
    arrays = dict(_packed(name, tensor.detach().cpu()) for name, tensor in tensors.items())
    layout = tuple(TensorLayout(name, "F32", arrays[name].shape) for name in sorted(arrays))
    return TrainingState(epoch, batches, serialise(arrays, layout))


def _packed(name: str, tensor: Tensor) -> tuple[str, Array]:
    """Return a tensor as float32. Another type's bytes stay as they are, and its name says the type and the shape."""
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
    """Load a captured state into a network and its optimizer. Raises RemoteError if it doesn't fit them."""
    arrays = parse(state.tensors, layout_of(state.tensors))
    try:
        tensors = dict(_unpacked(name, array) for name, array in arrays.items())
        model, kept = (
            {name.removeprefix(kind): tensor for name, tensor in tensors.items() if name.startswith(kind)}
            for kind in (_MODEL, _STEPS)
        )
        network.put(model)
        steps.restore(kept)
    # PyTorch raises any of these for a state that does not fit.
    except (KeyError, AttributeError, RuntimeError, TypeError, ValueError, OperatorError) as error:
        raise RemoteError("the checkpoint is of another network or optimizer") from error


# The checkpoint of the current training: at most one, durable, so that a restart loses a few minutes at most.


_MAGIC = b"p2pfl-node checkpoint 1\n"
_LENGTH_BYTES = 4

_Count = Annotated[int, Meta(ge=0, lt=2**62)]


class TrainingId(Struct, frozen=True, forbid_unknown_fields=True):
    """Everything that a training's result depends on: two trainings with the same id end with the same bytes.

    Attributes:
        round, base: the round, and the model to start from.
        origin: a digest of the settings and the shard.
    """

    round: Round
    base: Digest
    origin: Digest


class CheckpointHeader(Struct, frozen=True, forbid_unknown_fields=True):
    """Which training a checkpoint is of, and how far the training had come.

    Attributes:
        epoch: the current epoch, from 0.
        batches: how many mini-batches of this epoch are done.
    """

    training: TrainingId
    epoch: _Count
    batches: _Count


_header_decoder = msgspec.msgpack.Decoder(CheckpointHeader)


class Checkpoint(Struct, frozen=True):
    """A header, and the safetensors bytes that belong to it."""

    header: CheckpointHeader
    tensors: bytes | memoryview


class CheckpointStore:
    """A file in a folder of its own, which is made if it is missing. Raises StateError.

    The file (``checked``): the header's length, 4 bytes little-endian, and the header as msgpack; the tensors.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / "checkpoint"
        open_folder(folder)

    def put(self, checkpoint: Checkpoint) -> None:
        """Replace the checkpoint, durably. Its tensors are not copied."""
        header = msgspec.msgpack.encode(checkpoint.header)
        start = len(header).to_bytes(_LENGTH_BYTES, "little") + header
        write_checked(self._path, _MAGIC, start, checkpoint.tensors)

    def get(self) -> Checkpoint | Absent:
        """Return the checkpoint. An unreadable one is set aside, and the training begins anew."""
        return read_checked(self._path, _MAGIC, _decode) or Absent("there is no checkpoint")

    def drop(self) -> None:
        """Remove the checkpoint, durably, if there is one."""
        remove_durably(self._path)


def _decode(content: memoryview) -> Checkpoint:
    end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    return Checkpoint(_header_decoder.decode(content[_LENGTH_BYTES:end]), content[end:])
