"""The state of a training as bytes, and back: the weights, the optimizer's state, and how far the training has come.

The order of the samples isn't stored: it follows from seed, round, epoch and shard. So a training that goes on from
a checkpoint ends with the same bytes as one that was never interrupted.
"""

import hashlib
import math
from collections.abc import Callable

import msgspec
import numpy as np
import torch
from msgspec import Struct
from torch import Tensor

from appliance.aggregation.tensors import Array, layout_of, parse, serialise
from appliance.trainer.adam import LocalOptimizer
from appliance.trainer.network import Network
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.task import Task
from appliance.words.errors import OperatorError, RemoteError
from appliance.words.ids import Digest, digest_of
from appliance.words.models import TensorLayout
from appliance.words.settings import Training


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
