"""A script's ``nn.Module``: which of its tensors the sites exchange, and under which names."""

import contextlib
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.loss import _Loss
from torch.nn.parallel import DistributedDataParallel

from appliance.aggregation.script_metadata import digest_value
from appliance.common.errors import OperatorError
from appliance.common.layer_patterns import LayerPatterns, as_list, select_tensors
from appliance.site.pytorch.empty_ranges import Range, decode_empty_ranges, encode_empty_ranges, find_empty_ranges
from appliance.site.pytorch.module_loading import load_entries
from appliance.site.pytorch.quantized_layers import find_quantized_keys, is_packed
from appliance.site.pytorch.tensor_checksums import plain_tensors
from appliance.site.wrapped_tensors import inner_tensors

LAZY_LAYER = "lazy-layer"
"""The kind of the error for a layer whose tensors get their shapes only from its first input."""
UNSHARED_STATE = "unshared-state"
"""The kind of the error for something that training changes, and that is neither shared nor named in ``local``."""

_EXTRA_STATE = "_extra_state"
_COMPILED_PART = "_orig_mod."
"""What ``torch.compile`` inserts into a state dict's keys."""
_ADAPTER_CONFIG_KEY = "adapter_config"
"""Where ``model export --format peft`` looks in a model's metadata."""


class ScriptModule:
    """Names tensors as the plain module does, so sites may differ in their wrappers, and an export loads without them.

    Attributes:
        frozen: the parameters without gradients that ``shared`` does not select, the scales of quantized layers, and
            the buffers that float32 can't carry, such as a mask with -inf.
        statistics: the names of the other buffers.
        ranges: the statistics that are the minimum and the maximum of a range that begins empty.
        local_entries: the entries of ``local``, as texts.
        declared_keys: the keys that ``local`` selects.
    """

    def __init__(self, module: nn.Module, local: LayerPatterns = (), shared: LayerPatterns = ()) -> None:
        """Raises OperatorError."""
        if not isinstance(module, nn.Module):
            raise OperatorError(f"federate needs a torch.nn.Module, and got a {type(module).__name__}")
        self._module = unwrap(module)
        _require_initialized(self._module)
        self._patterns = as_list(local)
        self.declared_keys = _select_keys(self._module, self._patterns, argument="local")
        self._shared_patterns = as_list(shared)
        self.local_entries = tuple(each if isinstance(each, str) else each.__name__ for each in self._patterns)
        self._local_keys = _find_local_keys(self._module) | self.declared_keys
        if self._patterns and not self.tensors():
            raise OperatorError("local selects the whole model, so the sites have nothing to share")

        self._local_names = {key.replace(_COMPILED_PART, "") for key in self._local_keys}

        self.frozen: dict[str, Tensor] = {}
        self.statistics: list[str] = []
        self.ranges: tuple[Range, ...] = ()
        self._assign_roles()

    def _assign_roles(self) -> None:
        tensors = self.tensors()
        quantized = self._find_quantized_names()
        shared_keys = _select_keys(self._module, self._shared_patterns, argument="shared")
        shared = {key.replace(_COMPILED_PART, "") for key in shared_keys} - quantized
        unsendable = {}
        for name, tensor in tensors.items():
            if type(tensor).__name__ == "DTensor" or hasattr(tensor, "ds_id"):  # FSDP2, or DeepSpeed's ZeRO stage 3
                raise OperatorError(
                    f"the tensor {name} is sharded", remedy="use Site.work for such a model, as fsdp.py does"
                )
            if not isinstance(tensor, nn.Parameter) and name not in quantized and not _can_be_averaged(tensor):
                unsendable[name] = tensor

        self.ranges = find_empty_ranges(unsendable)
        frozen_buffers = quantized | unsendable.keys()
        frozen_buffers.difference_update(*self.ranges)
        for name, tensor in tensors.items():
            if isinstance(tensor, nn.Parameter):
                if not tensor.requires_grad and name not in shared:
                    self.frozen[name] = tensor
            elif name in frozen_buffers:
                self.frozen[name] = tensor
            else:
                self.statistics.append(name)

    def _find_quantized_names(self) -> set[str]:
        keys = find_quantized_keys(self._module)
        for key, value in self._module.state_dict(keep_vars=True).items():
            if is_packed(value):
                keys.update(_name_tensors(key, value))
        return {key.replace(_COMPILED_PART, "") for key in keys}

    @property
    def root(self) -> nn.Module:
        """The script's module without its wrappers."""
        return self._module

    def tensors(self) -> dict[str, Tensor]:
        """Return the parameters and buffers of the state dict, except those that stay at the site."""
        tensors = {}
        for key, value in self._module.state_dict(keep_vars=True).items():
            if key not in self._local_keys:
                tensors.update(_name_tensors(key.replace(_COMPILED_PART, ""), value))
        return tensors

    def state_dict(self) -> dict[str, Tensor]:
        """Return ``tensors`` as the site submits them."""
        # A layer that quantizes itself during the loop adds its scales only then.
        later_scales = {
            key.replace(_COMPILED_PART, "") for key in find_quantized_keys(self._module)
        } - self.frozen.keys()
        tensors = {}
        for name, tensor in self.tensors().items():
            if name not in later_scales:
                tensors[name] = tensor.detach()
        return encode_empty_ranges(tensors, self.ranges)

    def layers(self) -> dict[str, nn.Module]:
        """Return the module and its submodules, by the prefixes of their tensors' names."""
        layers = {}
        for path, layer in self._module.named_modules():
            prefix = f"{path}." if path else ""
            layers[prefix.replace(_COMPILED_PART, "")] = layer  # a compiled module follows its wrapper, and replaces it
        return layers

    def layers_with_extra_state(self) -> dict[str, nn.Module]:
        """Return the layers that have extra state other than a tensor, by the name of that state."""
        layers = {}
        for prefix, layer in self.layers().items():
            getter = getattr(type(layer), "get_extra_state", nn.Module.get_extra_state)
            if getter is not nn.Module.get_extra_state and not isinstance(layer.get_extra_state(), Tensor):
                layers[prefix + _EXTRA_STATE] = layer
        return layers

    def is_local(self, name: str) -> bool:
        """Return whether an entry of the state dict, or a buffer that is not persistent, belongs to this site."""
        return name in self._local_names

    def local_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that ``local`` selects, by the names that an export has."""
        return {key.replace(_COMPILED_PART, ""): tensor for key, tensor in LocalTensors(self).state_dict().items()}

    def parameters(self) -> list[Tensor]:
        return list(self._module.parameters())

    def digest_labels(self) -> str:
        """Return the digest of a Hugging Face model's ``label2id``; empty if the module has no such model."""
        for module in self._module.modules():
            labels = getattr(vars(module).get("config"), "label2id", None)
            if isinstance(labels, Mapping) and labels:
                # The library's own examples give the numbers as texts.
                return digest_value("label2id", {str(label): str(number) for label, number in labels.items()})
        return ""

    def load(self, weights: Mapping[str, Tensor]) -> None:
        """Load a global model, which may lack the frozen tensors."""
        weights = decode_empty_ranges(weights, self.ranges)
        quantized = find_quantized_keys(self._module)
        entries = {}
        for key, own in self._module.state_dict(keep_vars=True).items():
            name = key.replace(_COMPILED_PART, "")
            if name not in weights or key in self._local_keys or key in quantized:
                continue
            entries[key] = weights[name]
            if own.dim() == 0:  # a histogram observer keeps the very tensor, which is a view on the CPU
                entries[key] = weights[name].to(own.device, copy=True)
        load_entries(self._module, entries, unloadable=quantized)

    def adapter_metadata(self) -> dict[str, str]:
        """Return the metadata that records the configuration of the module's PEFT adapter, if it has exactly one."""
        peft_models: list[Any] = []
        for module in self._module.modules():
            if any(base.__name__ == "PeftModel" for base in type(module).__mro__):
                peft_models.append(module)
        if len(peft_models) != 1 or list(peft_models[0].peft_config) != ["default"]:
            return {}

        config = peft_models[0].peft_config["default"].to_dict()
        return {_ADAPTER_CONFIG_KEY: json.dumps(_public_config(config), default=str)}

    def find_copies(self, objects: Iterable[object]) -> list["ScriptModule"]:
        """Return the modules in ``objects``, and their submodules, that equal this one in type and values."""
        copies = []
        for each in objects:
            if not isinstance(each, nn.Module):
                continue
            for module in each.modules():
                if module is self._module or type(module) is not type(self._module):
                    continue
                candidate = ScriptModule(module, self._patterns, self._shared_patterns)
                if _are_equal(candidate.tensors(), self.tensors()):
                    copies.append(candidate)
        return copies

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Switch to evaluation mode, so that BatchNorm does not learn from the validation set."""
        modes = [(module, module.training) for module in self._module.modules()]
        self._module.eval()
        yield
        _, was_training = modes[0]
        self._module.train(was_training)  # a layer may undo what it did in ``eval``, such as merging an adapter
        for module, is_training in modes:
            module.training = is_training

    def copy_statistics(self) -> dict[str, Tensor]:
        tensors = self.tensors()
        return {name: tensors[name].detach().to("cpu", torch.float32, copy=True) for name in self.statistics}


class LocalTensors:
    """The tensors that a script has named in ``local``, as an object to keep."""

    def __init__(self, script_module: ScriptModule) -> None:
        self._module = script_module.root
        self._keys = script_module.declared_keys

    def state_dict(self) -> dict[str, Tensor]:
        if not self._keys:
            return {}
        keys = self._keys - find_quantized_keys(self._module)
        state = self._module.state_dict()
        return {key: value for key, value in state.items() if key in keys and isinstance(value, Tensor)}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        if state:
            load_entries(self._module, state, unloadable=find_quantized_keys(self._module))


class SharedTensors:
    """The tensors that the sites train together, as an object to keep."""

    def __init__(self, script_module: ScriptModule) -> None:
        self._module = script_module

    def state_dict(self) -> dict[str, Tensor]:
        return {name: tensor for name, tensor in self._module.state_dict().items() if name not in self._module.frozen}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        self._module.load(state)


def _require_initialized(root: nn.Module) -> None:
    for name, tensor in [*root.named_parameters(), *root.named_buffers()]:
        if nn.parameter.is_lazy(tensor):
            raise OperatorError(
                f"the tensor {name} belongs to a lazy layer, and has no shape before the model's first input",
                kind=LAZY_LAYER,
                remedy="run one forward pass before the loop, on zeros, because all members get the initial model",
            )


def _name_tensors(key: str, value: object) -> dict[str, Tensor]:
    """Return the tensors of a state dict's entry."""
    if isinstance(value, Tensor):
        return {key: value}
    if not is_packed(value):
        return {}
    return {f"{key}.{index}": item for index, item in enumerate(value) if isinstance(item, Tensor)}


def _select_keys(root: nn.Module, patterns: LayerPatterns, *, argument: str) -> set[str]:
    """Return the keys that the patterns select, by the names that an export has.

    They include extra state, and the buffers that are not persistent.
    """
    if not patterns:
        return set()

    state: dict[str, object] = dict(root.named_buffers(remove_duplicate=False))
    for key, value in root.state_dict(keep_vars=True).items():
        state[key] = value if isinstance(value, Tensor) else object()  # equal constants may share their ID
    tensors = {key.replace(_COMPILED_PART, ""): value for key, value in state.items()}

    modules = {}
    for path, module in root.named_modules(remove_duplicate=False):
        plain_path = f"{path}.".replace(_COMPILED_PART, "").removesuffix(".")
        modules[plain_path] = module  # a compiled module follows its wrapper, and replaces it

    selected = select_tensors(patterns, tensors, modules, argument=argument)
    return {key for key, value in state.items() if id(value) in selected}


def unwrap(module: nn.Module) -> nn.Module:
    while True:
        if isinstance(module, nn.DataParallel | DistributedDataParallel):
            module = module.module
        elif "_orig_mod" in module._modules:
            module = module.get_submodule("_orig_mod")
        else:
            return module


def _find_local_keys(root: nn.Module) -> set[str]:
    """Return the state dict's keys that are neither sent, compared nor loaded."""
    keys: set[str] = set()
    for path, module in root.named_modules(remove_duplicate=False):
        if isinstance(module, _Loss):  # its class weights come from the site's data
            buffers = module.named_buffers(path, recurse=False, remove_duplicate=False)
            keys.update(key for key, _ in buffers)
        elif "original_module" in module._modules and "modules_to_save" in module._modules:
            # PEFT uses a trained copy instead, and the original is often a new head with random weights.
            original = module.get_submodule("original_module")
            keys.update(original.state_dict(prefix=f"{path}.original_module."))
    return keys


def _public_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a PEFT configuration for JSON, without the settings that may hold this site's paths."""
    public: dict[str, Any] = {}
    for key, value in config.items():
        if str(key).endswith(("_path", "_file")):
            public[key] = None
        elif isinstance(value, Mapping):
            public[key] = _public_config(value)
        elif isinstance(value, set):
            public[key] = sorted(value)
        else:
            public[key] = value
    return public


def _are_equal(tensors: Mapping[str, Tensor], others: Mapping[str, Tensor]) -> bool:
    if tensors.keys() != others.keys():
        return False
    for name, tensor in tensors.items():
        parts = zip(plain_tensors(tensor), plain_tensors(others[name]), strict=False)
        if not all(part.cpu().equal(other.cpu()) for part, other in parts):
            return False
    return True


def _can_be_averaged(buffer: Tensor) -> bool:
    """Return whether float32 can carry a buffer. It can't carry packed weights in 32-bit integers."""
    if buffer.is_complex() or buffer.is_quantized or buffer.layout is not torch.strided:
        return False
    if len(list(inner_tensors(buffer))) > 1:
        return False
    if buffer.is_floating_point():
        return bool(buffer.float().isfinite().all())
    return buffer.float().to(buffer.dtype).equal(buffer)
