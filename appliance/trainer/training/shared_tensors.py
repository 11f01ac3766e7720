"""A task's network and its shared tensors: the trainable parameters and float buffers that sites exchange."""

import contextlib
import ctypes
import functools
from collections.abc import Iterable, Mapping
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from appliance.aggregation.model_description import read_description, role_by_name
from appliance.aggregation.serialization import (
    Array,
    Arrays,
    Metadata,
    network_arrays,
    serialize_arrays,
)
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import ModelLayout, TensorLayout
from appliance.site.declared_tensors import DeclaredTensors
from appliance.site.float32_conversion import to_float32
from appliance.tensors.forward_pass import run_network
from appliance.tensors.module_snapshot import ModuleSnapshot
from appliance.tensors.nested_tensors import CPU, map_tensors, to_device
from appliance.tensors.seeding import seed_all, seeded
from appliance.trainer.datasets.plain_datasets import has_own_sample_format
from appliance.trainer.task import Task
from appliance.trainer.training.local_layers import find_local_tensors
from appliance.trainer.training.sample_isolation import snapshot_network

_VARIANCE_SUFFIX = "running_var"
"""BatchNorm's variance buffer, which must not be negative because its square root is taken."""
_COPY_CHUNK_BYTES = 2**20


class ModelHolder(Protocol):
    """What a trainer needs to load and evaluate models, whether they are networks or trees. See ``Network``."""

    layout: ModelLayout
    local_names: tuple[str, ...]

    @property
    def module(self) -> nn.Module:
        """The module that computes the loaded model's outputs."""

    def load(self, model: bytes) -> nn.Module:
        """Load a model and return ``module``. Raises RemoteError if the model doesn't fit the task."""

    def local_tensors(self) -> dict[str, Tensor]:
        """Return the tensors of the local layers."""

    def load_local_tensors(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite the tensors of the local layers."""


class Network:
    """Wraps a task's module, which is reused across rounds because loading pretrained weights may take a minute.

    Attributes:
        module: the PyTorch module.
        parameters: the trainable parameters. Tied parameters appear once, as in PyTorch.
        layout: the names and shapes of the tensors that sites exchange, sorted by name.
        local_names: the names of the tensors of ``Task.local_layers``, sorted. ``load`` leaves them unchanged.
        is_fresh: whether the module still has its initial weights.
        total_bytes: the size of all parameters and buffers, including frozen ones.
    """

    def __init__(self, task: Task, seed: int, device: torch.device | None = None, *, is_private: bool = False) -> None:
        """Build the network. ``seed`` makes its random initialization identical at every site.

        With ``is_private``, lazy modules see only the shape of a sample, because they could keep its values.

        Raises OperatorError if no parameter is trainable, or a tensor can't be shared.
        """
        self._task = task
        with seeded(seed):
            self.module = task.network().to(device)
            _initialize_lazy_modules(task, self.module, seed, device, is_private=is_private)
        self.parameters = [parameter for parameter in self.module.parameters() if parameter.requires_grad]
        if not self.parameters:
            raise OperatorError(f"the task {task.name}: its network has no trainable parameter (requires_grad)")

        self.local_names = tuple(sorted(find_local_tensors(task, self.module)))
        shared, unshared = _partition_state(self.module, self.local_names)
        if not any(tensor.requires_grad for tensor in shared.values()):
            raise OperatorError(f"the task {task.name}: local_layers leaves no trainable parameter to share")

        self.layout: ModelLayout = tuple(
            TensorLayout(name=name, dtype="F32", shape=tuple(tensor.shape)) for name, tensor in sorted(shared.items())
        )
        self._declared, self._first_names = _declare_tensors(self.module, shared)
        self._initial_buffers = {name: buffer.clone() for name, buffer in unshared.items()}

        for name, tensor in self.shared_tensors().items():
            if not is_finite(tensor):
                raise OperatorError(
                    f"the task {task.name}: its network's parameter {name} is not finite before training, but sites "
                    "exchange only finite numbers; initialize it, or use a large number such as -1e4 for infinity"
                )

        self._inherited: Arrays = {}
        self._own_frozen: dict[str, Tensor] = {}
        self.is_fresh = True
        all_tensors = (*self.module.parameters(), *self.module.buffers())
        self.total_bytes = sum(tensor.numel() * tensor.element_size() for tensor in all_tensors)

    @functools.cached_property
    def snapshot(self) -> ModuleSnapshot:
        """The one snapshot of the module, taken on first use. It needs as much memory as the module."""
        return snapshot_network(self._task, self.module)

    def load(self, model: bytes) -> nn.Module:
        """Load a model's weights and return the module. Ignores any aggregation strategy state in the bytes.

        Raises RemoteError if the model doesn't belong to this network.
        """
        self._declared.check(model)
        arrays = network_arrays(model)
        frozen_names = self._declared.frozen or ()
        self._load_frozen({name: arrays[name] for name in frozen_names if name in arrays})
        self.load_state_dict(arrays)

        for name, buffer in self._lookup(self._initial_buffers).items():
            buffer.copy_(self._initial_buffers[name])
        return self.module

    def _load_frozen(self, inherited: Arrays) -> None:
        """Load the frozen parameters that an earlier study has trained, and reset the others to the task's values."""
        for name, tensor in self._lookup({*inherited, *self._own_frozen}).items():
            if name not in self._own_frozen:
                _ = (
                    self._declared.frozen_digests
                )  # caches the digests of the task's own values, before they are overwritten
                self._own_frozen[name] = tensor.to("cpu", copy=True)
            _copy_into(tensor, inherited.get(name, self._own_frozen[name]))
        self._inherited = {name: values.copy() for name, values in inherited.items()}

    def initial_model(self, metadata: Metadata, given: bytes | None = None) -> bytes:
        """Return a study's initial model (``DeclaredTensors.initial_model``). The network must be fresh.

        ``given`` may be a whole state dict, with tied tensors under any of their names, and with integer buffers.
        """
        if given is not None and read_description(given) is None:
            arrays = {}
            for name, array in network_arrays(given).items():
                first_name = self._first_names.get(name, name)
                if first_name not in self._initial_buffers:
                    arrays[first_name] = array
            given = serialize_arrays(arrays)
        return self._declared.initial_model(self._arrays(), given, metadata)

    def to_bytes(self) -> bytes:
        """Return the weights as an update of the loaded model: float32 safetensors bytes. Raises OperatorError."""
        release_freed_memory()
        return serialize_arrays(self._arrays() | self._inherited)

    def _arrays(self) -> Arrays:
        return {name: _to_array(name, tensor) for name, tensor in self.shared_tensors().items()}

    def shared_tensors(self) -> dict[str, Tensor]:
        """Return the module's shared tensors, detached. Raises OperatorError."""
        tensors = self._lookup(tensor.name for tensor in self.layout)
        for entry, (name, tensor) in zip(self.layout, tensors.items(), strict=True):
            if tensor.shape != entry.shape:
                raise OperatorError(
                    f"the network's tensor {name} has changed its shape from {entry.shape} to {tuple(tensor.shape)}",
                    remedy="create it with its final shape, or register a cache with persistent=False",
                )
            if not tensor.is_floating_point():
                raise OperatorError(
                    f"the network's tensor {name} has dtype {tensor.dtype}, but only real tensors can be shared; store "
                    "the real and imaginary parts as two tensors"
                )
        return tensors

    def local_tensors(self) -> dict[str, Tensor]:
        """Return the tensors of the local layers, detached."""
        return self._lookup(self.local_names)

    def load_local_tensors(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite the tensors of the local layers."""
        for name, tensor in self.local_tensors().items():
            tensor.copy_(values[name])

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state needed to resume training: the shared and local tensors, and the other buffers."""
        return {**self.shared_tensors(), **self.local_tensors(), **self._lookup(self._initial_buffers)}

    def load_state_dict(self, values: Mapping[str, Array | Tensor]) -> None:
        """Overwrite all shared tensors, and each other tensor of ``state_dict`` that is present in ``values``."""
        self.is_fresh = False
        with torch.no_grad():
            names = [tensor.name for tensor in self.layout]
            optional_names = (*self._initial_buffers, *self.local_names)
            names += [name for name in optional_names if name in values]

            for name, tensor in self._lookup(names).items():
                _copy_into(tensor, values[name])
                # Quantization may have made a variance negative, in a study that began before protocol 3.
                if name.endswith(_VARIANCE_SUFFIX) and self._declared.role(name) == "statistic":
                    tensor.clamp_(min=0.0)

    def _lookup(self, names: Iterable[str]) -> dict[str, Tensor]:
        """Return tensors by name, detached. Not cached, because a custom training loop may replace them."""
        tensors: dict[str, Tensor] = dict(self.module.named_parameters(remove_duplicate=False))
        tensors.update(self.module.named_buffers(remove_duplicate=False))
        try:
            return {name: tensors[name].detach() for name in names}
        except KeyError as missing:
            raise OperatorError(
                f"the network's tensor {missing.args[0]} is missing; it was removed during training"
            ) from None


def release_freed_memory() -> None:
    """Return freed tensors to the kernel. glibc keeps those under 32 MiB, but can't place a whole model in them."""
    with contextlib.suppress(AttributeError):  # only glibc has this function
        ctypes.CDLL(None).malloc_trim(0)


def _declare_tensors(module: nn.Module, shared: Mapping[str, Tensor]) -> tuple[DeclaredTensors, dict[str, str]]:
    """Return the declaration of a module's tensors, and a map from each name in its state dict to a first name.

    A tied tensor has several names. Sites know it only by its first name, which is the first that PyTorch lists.
    """
    parameters = dict(module.named_parameters())
    state = module.state_dict(keep_vars=True)
    names_by_id = {id(tensor): name for name, tensor in (*module.named_buffers(), *parameters.items())}
    first_names = {name: names_by_id.get(id(tensor), name) for name, tensor in state.items()}

    frozen = {name: parameter for name, parameter in parameters.items() if not parameter.requires_grad}
    others = {}
    for name, first_name in first_names.items():
        if name in shared or name in frozen:
            continue
        if role_by_name(name) != "counter":  # BatchNorm loads without its counter
            others[name] = first_name

    # In the order of the state dict, followed by any shared tensor that the state dict lacks.
    exchanged = {name: shared[name] for name in state if name in shared}
    exchanged.update(shared)
    shared_buffers = shared.keys() - parameters.keys()
    declared = DeclaredTensors(exchanged=exchanged, statistics=shared_buffers, frozen=frozen, other_entries=others)
    return declared, first_names


def _to_array(name: str, tensor: Tensor) -> Array:
    """Return a tensor as a float32 array. A float32 tensor skips the range check, which needs temporary arrays."""
    has_dense_values = tensor.layout is torch.strided and not tensor.is_meta
    if tensor.dtype == torch.float32 and has_dense_values:
        return tensor.numpy(force=True)
    return to_float32(name, tensor)


def _copy_into(tensor: Tensor, value: Array | Tensor) -> None:
    """Overwrite a tensor. PyTorch can't wrap a read-only array without copying it, so a large one goes in chunks."""
    if isinstance(value, Tensor):
        tensor.copy_(value)
    elif value.nbytes <= _COPY_CHUNK_BYTES:
        tensor.copy_(torch.tensor(value))
    else:
        rows_per_chunk = max(1, len(value) * _COPY_CHUNK_BYTES // value.nbytes)
        for start in range(0, len(value), rows_per_chunk):
            chunk = slice(start, start + rows_per_chunk)
            tensor[chunk].copy_(torch.tensor(value[chunk]))


def is_finite(tensor: Tensor) -> bool:
    """Return whether all values of a tensor are finite."""
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    if not tensor.numel():
        return True

    # Check only the extremes, which NaN propagates to: ``isfinite`` of the whole tensor would allocate a copy.
    extremes = torch.stack(torch.aminmax(tensor))
    return bool(extremes.isfinite().all())


def _find_uninitialized(module: nn.Module) -> str:
    """Return the name of a module's first lazy tensor that has no shape yet; "" if there is none."""
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if is_lazy(tensor):
            return name
    return ""


def _initialize_lazy_modules(
    task: Task, module: nn.Module, seed: int, device: torch.device | None, *, is_private: bool
) -> None:
    """Run one sample through a network with lazy modules, which take their shapes from it."""
    if not _find_uninitialized(module):
        return

    is_readable = len(task.training) > 0 and not has_own_sample_format(task)
    dataset = task.training if is_readable or not len(task.held_out) else task.held_out
    first_index = torch.zeros(1, dtype=torch.int64)
    features, _ = next(iter(dataset.batches([first_index])))
    if is_private:
        features = map_tensors(torch.ones_like, features)

    seed_all(seed + 1)  # loading may have drawn numbers, depending on the site's data
    with torch.no_grad():
        evaluating = module.train(mode=False)
        features = to_device(features, device or CPU)
        run_network(task, evaluating, features)
    module.train()

    if name := _find_uninitialized(module):
        raise OperatorError(
            f"the task {task.name}: its lazy tensor {name} is unused in evaluation mode, so its shape is unknown",
            remedy="create that layer with explicit sizes",
        )


def _partition_state(module: nn.Module, local: Iterable[str]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the shared tensors, and the buffers that are reset before each run. Local layers are in neither.

    A buffer is shared if float32 can hold it, like BatchNorm's running statistics. BatchNorm's batch counters and an
    attention mask with -inf are not shared.
    """
    local_names = set(local)
    persistent = module.state_dict(keep_vars=True)

    shared: dict[str, Tensor] = {}
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and name not in local_names:
            shared[name] = parameter

    unshared: dict[str, Tensor] = {}
    for name, buffer in module.named_buffers():
        if name not in persistent or name in local_names:
            continue
        if buffer.layout is not torch.strided:
            continue
        if buffer.is_floating_point() and is_finite(buffer.float()):
            shared[name] = buffer
        else:
            unshared[name] = buffer
    return shared, unshared
