"""A script's ``nn.Module``: which of its tensors the sites exchange, and under which names."""

import contextlib
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.loss import _Loss
from torch.nn.parallel import DistributedDataParallel

from appliance.common.errors import OperatorError
from appliance.common.layer_patterns import LayerPatterns, as_list, select_tensors
from appliance.site.float32_conversion import split_tensor
from appliance.site.script_metadata import digest_value

_COMPILED_PART = "_orig_mod."
"""What ``torch.compile`` inserts into a state dict's keys."""
_ADAPTER_CONFIG_KEY = "adapter_config"
"""Where ``model export --format peft`` looks in a model's metadata."""


class ScriptModule:
    """Names tensors as the plain module does, so sites may differ in their wrappers, and an export loads without them.

    Attributes:
        frozen: the parameters without gradients, and the buffers that float32 can't carry, such as a mask with -inf.
        statistics: the names of the other buffers.
        local_entries: the entries of ``local``, as texts.
        declared_keys: the state dict's keys that ``local`` selects.
    """

    def __init__(self, module: nn.Module, local: LayerPatterns = ()) -> None:
        """Raises OperatorError."""
        if not isinstance(module, nn.Module):
            raise OperatorError(f"federate needs a torch.nn.Module, and got a {type(module).__name__}")
        self._module = unwrap(module)
        self._patterns = as_list(local)
        self.declared_keys = _select_keys(self._module, self._patterns)
        self.local_entries = tuple(each if isinstance(each, str) else each.__name__ for each in self._patterns)
        self._local_keys = _find_local_keys(self._module) | self.declared_keys
        if self._patterns and not self.tensors():
            raise OperatorError("local selects the whole model, so the sites have nothing to share")

        self.frozen: dict[str, Tensor] = {}
        self.statistics: list[str] = []
        for name, tensor in self.tensors().items():
            if type(tensor).__name__ == "DTensor":
                raise OperatorError(
                    f"the tensor {name} is sharded", remedy="use Site.work for such a model, as fsdp.py does"
                )

            if isinstance(tensor, nn.Parameter):
                if not tensor.requires_grad:
                    self.frozen[name] = tensor
            elif _can_be_averaged(tensor):
                self.statistics.append(name)
            else:
                self.frozen[name] = tensor

    @property
    def root(self) -> nn.Module:
        """The script's module without its wrappers."""
        return self._module

    def tensors(self) -> dict[str, Tensor]:
        """Return the parameters and buffers of the state dict, except those that stay at the site."""
        tensors = {}
        for key, value in self._module.state_dict(keep_vars=True).items():
            if isinstance(value, Tensor) and key not in self._local_keys:
                tensors[key.replace(_COMPILED_PART, "")] = value
        return tensors

    def state_dict(self) -> dict[str, Tensor]:
        return {name: tensor.detach() for name, tensor in self.tensors().items()}

    def local_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that ``local`` selects, by the names that an export has."""
        state = self._module.state_dict()
        return {key.replace(_COMPILED_PART, ""): state[key] for key in self.declared_keys}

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
        own = self._module.state_dict()
        for key in own:
            name = key.replace(_COMPILED_PART, "")
            if name in weights and key not in self._local_keys:
                own[key] = weights[name]
        self._module.load_state_dict(own)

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
                candidate = ScriptModule(module, self._patterns)
                if _are_equal(candidate.tensors(), self.tensors()):
                    copies.append(candidate)
        return copies

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Switch to evaluation mode, so that BatchNorm does not learn from the validation set."""
        modes = [(module, module.training) for module in self._module.modules()]
        self._module.eval()
        yield
        for module, is_training in modes:
            module.training = is_training

    def copy_statistics(self) -> dict[str, Tensor]:
        tensors = self.tensors()
        return {name: tensors[name].detach().to("cpu", torch.float32, copy=True) for name in self.statistics}

    def frozen_sums(self) -> dict[str, str]:
        """Return a cheap checksum of each frozen parameter. It is a text, because NaN differs from itself."""
        sums = {}
        for name, tensor in self.frozen.items():
            if isinstance(tensor, nn.Parameter):
                total = sum(part.detach().float().sum().item() for part in split_tensor(tensor))
                sums[name] = repr(total)
        return sums

    def require_frozen_unchanged(self, earlier_sums: Mapping[str, str]) -> None:
        """Raise OperatorError if the script has trained a parameter that no other site would receive."""
        for name, total in self.frozen_sums().items():
            if total != earlier_sums[name]:
                raise OperatorError(
                    f"training has changed {name}, which sites don't exchange because it was frozen when the loop "
                    "began",
                    remedy="set its requires_grad to True before the loop",
                )


class LocalTensors:
    """The tensors that a script has named in ``local``, as an object to keep."""

    def __init__(self, script_module: ScriptModule) -> None:
        self._module = script_module.root
        self._keys = script_module.declared_keys

    def state_dict(self) -> dict[str, Tensor]:
        return {key: tensor for key, tensor in self._module.state_dict().items() if key in self._keys}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        if state:
            own = self._module.state_dict()
            own.update(state)
            self._module.load_state_dict(own)


class SharedTensors:
    """The tensors that the sites train together, as an object to keep."""

    def __init__(self, script_module: ScriptModule) -> None:
        self._module = script_module

    def state_dict(self) -> dict[str, Tensor]:
        return {name: tensor for name, tensor in self._module.state_dict().items() if name not in self._module.frozen}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        self._module.load(state)


def _select_keys(root: nn.Module, patterns: LayerPatterns) -> set[str]:
    """Return the state dict's keys that the patterns select, by the names that an export has."""
    state = {key: value for key, value in root.state_dict(keep_vars=True).items() if isinstance(value, Tensor)}
    tensors = {key.replace(_COMPILED_PART, ""): value for key, value in state.items()}

    modules = {}
    for path, module in root.named_modules(remove_duplicate=False):
        plain_path = f"{path}.".replace(_COMPILED_PART, "").removesuffix(".")
        modules[plain_path] = module  # a compiled module follows its wrapper, and replaces it

    selected = select_tensors(patterns, tensors, modules, argument="local")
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
        elif {"original_module", "modules_to_save"} <= module._modules.keys():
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
    dense = [name for name, tensor in tensors.items() if tensor.layout is torch.strided]
    return all(tensors[name].cpu().equal(others[name].cpu()) for name in dense)


def _can_be_averaged(buffer: Tensor) -> bool:
    if buffer.is_complex() or buffer.layout is not torch.strided:
        return False
    return bool(buffer.float().isfinite().all())
