"""A task's network and its shared tensors: the trainable parameters and float buffers that sites exchange."""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from appliance.aggregation.serialization import Array, parse_model, serialize
from appliance.common.errors import OperatorError
from appliance.common.model_metadata import ModelLayout, TensorLayout
from appliance.site.float32_conversion import to_float32
from appliance.trainer.task import Task

_VARIANCE_SUFFIX = "running_var"
"""BatchNorm's variance buffer, which must not be negative because its square root is taken."""
_COPY_CHUNK_BYTES = 2**20


class Network:
    """Wraps a task's module, which is reused across rounds because loading pretrained weights may take a minute.

    Attributes:
        module: the PyTorch module.
        parameters: the trainable parameters. Tied parameters appear once, as in PyTorch.
        layout: the names and shapes of the tensors that sites exchange, sorted by name.
        is_fresh: whether the module still has its initial weights.
        total_bytes: the size of all parameters and buffers, including frozen ones.
    """

    def __init__(self, task: Task, seed: int, device: torch.device | None = None) -> None:
        """Build the network. ``seed`` makes its random initialization identical at every site.

        Raises OperatorError if no parameter is trainable, or a tensor can't be shared.
        """
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            self.module = task.network().to(device)
        self.parameters = [parameter for parameter in self.module.parameters() if parameter.requires_grad]
        if not self.parameters:
            raise OperatorError(f"the task {task.name}: its network has no trainable parameter (requires_grad)")
        self.layout: ModelLayout = tuple(
            TensorLayout(name, "F32", tuple(tensor.shape))
            for name, tensor in sorted(_shared_tensors(self.module).items())
        )
        self._initial_counters = {name: counter.clone() for name, counter in _batch_counters(self.module).items()}
        self.shared_tensors()
        self.is_fresh = True
        self.total_bytes = sum(
            tensor.numel() * tensor.element_size() for tensor in (*self.module.parameters(), *self.module.buffers())
        )

    def load(self, model: bytes) -> nn.Module:
        """Load a model's weights and return the module. Ignores any aggregation strategy state in the bytes.

        Raises RemoteError if the model doesn't have this layout.
        """
        self.load_state_dict(parse_model(model, self.layout))
        counters = self._lookup(self._initial_counters)
        for name, initial in self._initial_counters.items():
            counters[name].copy_(initial)
        return self.module

    def to_bytes(self) -> bytes:
        """Return the model as safetensors bytes, always float32. Raises OperatorError."""
        return serialize({name: _to_array(name, tensor) for name, tensor in self.shared_tensors().items()}, self.layout)

    def shared_tensors(self) -> dict[str, Tensor]:
        """Return the module's shared tensors, detached. Raises OperatorError."""
        tensors = self._lookup(tensor.name for tensor in self.layout)
        for name, tensor in tensors.items():
            if not tensor.is_floating_point():
                raise OperatorError(
                    f"the network's tensor {name} has dtype {tensor.dtype}, but only real tensors can be shared; store "
                    "the real and imaginary parts as two tensors"
                )
        return tensors

    def state_dict(self) -> dict[str, Tensor]:
        """Return the shared tensors and BatchNorm's batch counters, which is the state needed to resume training."""
        return {**self.shared_tensors(), **self._lookup(self._initial_counters)}

    def load_state_dict(self, values: Mapping[str, Array | Tensor]) -> None:
        """Overwrite all shared tensors, and those batch counters that are present in ``values``."""
        self.is_fresh = False
        with torch.no_grad():
            names = [
                *(tensor.name for tensor in self.layout),
                *(name for name in self._initial_counters if name in values),
            ]
            for name, tensor in self._lookup(names).items():
                _copy_into(tensor, values[name])
                if name.endswith(_VARIANCE_SUFFIX):  # quantization or a server optimizer may have made it negative
                    tensor.clamp_(min=0.0)

    def _lookup(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return tensors by name, detached. Not cached, because a custom training loop may replace them."""
        parameters = dict(self.module.named_parameters(remove_duplicate=False))
        tensors = {**parameters, **dict(self.module.named_buffers(remove_duplicate=False))}
        try:
            return {name: tensors[name].detach() for name in names}
        except KeyError as missing:
            raise OperatorError(
                f"the network's tensor {missing.args[0]} is missing; it was removed during training"
            ) from None


def _to_array(name: str, tensor: Tensor) -> Array:
    """Return a tensor as a float32 array. A float32 tensor skips the range check, which needs temporary arrays."""
    if tensor.dtype == torch.float32 and tensor.layout is torch.strided and not tensor.is_meta:
        return tensor.numpy(force=True)
    return to_float32(name, tensor)


def _copy_into(tensor: Tensor, value: Array | Tensor) -> None:
    """Overwrite a tensor. PyTorch can't wrap a read-only array without copying it, so a large one goes in chunks."""
    if isinstance(value, Tensor):
        tensor.copy_(value)
    elif value.nbytes <= _COPY_CHUNK_BYTES:
        tensor.copy_(torch.tensor(value))
    else:
        step = max(1, len(value) * _COPY_CHUNK_BYTES // value.nbytes)
        for start in range(0, len(value), step):
            tensor[start : start + step].copy_(torch.tensor(value[start : start + step]))


def _shared_tensors(module: nn.Module) -> dict[str, Tensor]:
    trainable: dict[str, Tensor] = {
        name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad
    }
    persistent = module.state_dict(keep_vars=True)
    # BatchNorm's running statistics are shared. Its batch counters are integers and stay local.
    statistics = {
        name: buffer for name, buffer in module.named_buffers() if name in persistent and buffer.is_floating_point()
    }
    return {**trainable, **statistics}


def _batch_counters(module: nn.Module) -> dict[str, Tensor]:
    """Return BatchNorm's batch counters. They are reset before each training run, for reproducibility."""
    persistent = module.state_dict(keep_vars=True)
    return {
        name: buffer for name, buffer in module.named_buffers() if name in persistent and not buffer.is_floating_point()
    }
