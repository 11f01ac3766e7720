"""A task's network, and the tensors of it that travel between the sites: the trained ones, each once."""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn

from appliance.aggregation.serialization import Array, parse_model, serialise
from appliance.common.errors import OperatorError
from appliance.common.model_metadata import ModelLayout, TensorLayout
from appliance.site.dtypes import float32_of
from appliance.trainer.task import Task

_VARIANCE = "running_var"
"""BatchNorm's name for the variance, whose square root it takes."""


class Network:
    """One network, which is reused, because loading pretrained weights may take a minute.

    Attributes:
        module: PyTorch's.
        parameters: the trained ones. Tied parameters count as one, as in PyTorch.
        layout: of the tensors that travel, sorted by name.
        is_fresh: no model has been loaded yet.
    """

    def __init__(self, task: Task, seed: int, device: torch.device | None = None) -> None:
        """Make the network; ``seed``: for its random parts, so that they are the same at every site.

        Raises OperatorError if no parameter is trained, or a tensor's name can't travel.
        """
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            self.module = task.network().to(device)
        self.parameters = [parameter for parameter in self.module.parameters() if parameter.requires_grad]
        if not self.parameters:
            raise OperatorError(f"the task {task.name}: no parameter of its network is trained (requires_grad)")
        self.layout: ModelLayout = tuple(
            TensorLayout(name, "F32", tuple(tensor.shape)) for name, tensor in sorted(_travelling(self.module).items())
        )
        self._first_counts = {name: counter.clone() for name, counter in _counters(self.module).items()}
        self.tensors()
        self.is_fresh = True

    def load(self, model: bytes) -> nn.Module:
        """Load a model's weights into the network, and return the network. Ignores a strategy's state in the bytes.

        Raises RemoteError if the model doesn't have this layout.
        """
        self.put(parse_model(model, self.layout))
        held = self._held(self._first_counts)
        for name, first in self._first_counts.items():
            held[name].copy_(first)
        return self.module

    def content(self) -> bytes:
        """Return the model as safetensors bytes, always float32. Raises OperatorError."""
        return serialise({name: float32_of(name, tensor) for name, tensor in self.tensors().items()}, self.layout)

    def tensors(self) -> dict[str, Tensor]:
        """Return the module's present tensors that travel, detached. Raises OperatorError."""
        found = self._held(tensor.name for tensor in self.layout)
        for name, tensor in found.items():
            if not tensor.is_floating_point():
                raise OperatorError(
                    f"the network's tensor {name} holds {tensor.dtype}, and only real numbers travel; keep real and "
                    "imaginary part as two tensors"
                )
        return found

    def state(self) -> dict[str, Tensor]:
        """Return the tensors that travel, and BatchNorm's batch counters: ``put`` resumes a training from these."""
        return {**self.tensors(), **self._held(self._first_counts)}

    def put(self, values: Mapping[str, Array | Tensor]) -> None:
        """Write values into all tensors that travel, and into the batch counters that are in ``values``."""
        self.is_fresh = False
        with torch.no_grad():
            names = [*(tensor.name for tensor in self.layout), *(name for name in self._first_counts if name in values)]
            for name, tensor in self._held(names).items():
                value = values[name]
                tensor.copy_(value if isinstance(value, Tensor) else torch.tensor(value))
                if name.endswith(_VARIANCE):  # rounding or a strategy's own steps may have made it negative
                    tensor.clamp_(min=0.0)

    def _held(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return tensors by name, detached. Looks them up anew: a task's own loop may have replaced them."""
        parameters = dict(self.module.named_parameters(remove_duplicate=False))
        held = {**parameters, **dict(self.module.named_buffers(remove_duplicate=False))}
        try:
            return {name: held[name].detach() for name in names}
        except KeyError as missing:
            raise OperatorError(
                f"the network has no tensor {missing.args[0]} any more; its training has taken it away"
            ) from None


def _travelling(module: nn.Module) -> dict[str, Tensor]:
    trained: dict[str, Tensor] = {
        name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad
    }
    kept = module.state_dict(keep_vars=True)
    # BatchNorm's statistics travel. Its batch counters are whole numbers, and stay at each site.
    statistics = {
        name: buffer for name, buffer in module.named_buffers() if name in kept and buffer.is_floating_point()
    }
    return {**trained, **statistics}


def _counters(module: nn.Module) -> dict[str, Tensor]:
    """Return BatchNorm's batch counters. Each training begins with the same ones, so that it is reproducible."""
    kept = module.state_dict(keep_vars=True)
    return {name: buffer for name, buffer in module.named_buffers() if name in kept and not buffer.is_floating_point()}
