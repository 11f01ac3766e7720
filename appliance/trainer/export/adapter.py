"""Extracts the PEFT adapter, such as LoRA, from a task's network."""

import json
import sys
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.trainer.export.program import check_no_data_leak
from appliance.trainer.task import Task
from appliance.trainer.training.shared_tensors import Network


def export_adapter(task: Task, network: Network) -> tuple[dict[str, Any], bytes]:
    """Return the configuration and the safetensors file of a loaded network's adapter. Overwrites the network.

    Raises OperatorError unless the network has one adapter, and loading it restores all trained tensors.
    """
    peft = sys.modules.get("peft")  # a task that uses it has imported it
    adapters = []
    for module in network.module.modules():
        if peft is not None and isinstance(module, peft.PeftModel):
            adapters += [(module, name) for name in module.peft_config]
    if peft is None or len(adapters) != 1:
        raise OperatorError(
            f"the network of the task {task.name} has {len(adapters)} adapters from peft.get_peft_model, and --format "
            "peft needs one",
            remedy="use --format safetensors",
        )
    model, adapter = adapters[0]

    # The default, "auto", asks the Hugging Face Hub whether the vocabulary has changed.
    state = peft.get_peft_model_state_dict(model, adapter_name=adapter, save_embedding_layers=False)
    check_no_data_leak(task, state)
    saved = {name: _copy(tensor) for name, tensor in state.items()}

    trained = {**network.shared_tensors(), **network.local_tensors()}
    expected = {name: _copy(tensor) for name, tensor in trained.items() if tensor.is_floating_point()}

    def find_unrestored() -> list[str]:
        """Erase the trained tensors, load ``saved``, and return the names of the tensors that are still wrong."""
        for name in expected:
            trained[name].fill_(torch.nan)
        peft.set_peft_model_state_dict(model, dict(saved), adapter_name=adapter)
        return [name for name, value in expected.items() if not torch.equal(trained[name], value)]

    # PEFT does not save what else has changed in the base model, such as BatchNorm's statistics, but it loads it.
    prefix = _tensor_prefix(network.module, model)
    for name in find_unrestored():
        if name.startswith(prefix):
            saved[name.removeprefix(prefix)] = expected[name]
    if lost := find_unrestored():
        raise OperatorError(
            f"an adapter can't hold the trained tensor {lost[0]}",
            remedy="make its layer part of the PEFT model (modules_to_save), or use --format safetensors",
        )

    config = model.peft_config[adapter].to_dict()
    config_json = json.dumps(config, default=sorted)  # turns sets into sorted lists
    content = safetensors.torch.save(saved, metadata={"format": "pt"})
    return json.loads(config_json), bytes(content)


def _tensor_prefix(network: nn.Module, submodule: nn.Module) -> str:
    """Return what the names of a submodule's tensors begin with, such as "encoder."; "" for the network itself."""
    path = next(name for name, module in network.named_modules() if module is submodule)
    return f"{path}." if path else ""


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().clone(memory_format=torch.contiguous_format)
