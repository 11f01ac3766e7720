"""Extracts the PEFT adapter, such as LoRA, from a task's network."""

import json
import sys
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.trainer.export.program import check_no_data_leak
from appliance.trainer.task import Task
from appliance.trainer.training.shared_tensors import Network


def export_adapter(task: Task, network: Network) -> tuple[dict[str, Any], bytes]:
    """Return the configuration and the safetensors file of a loaded network's adapter. Overwrites the network.

    Raises OperatorError unless the network has one adapter, and loading it restores all trained tensors.
    """
    peft = sys.modules.get("peft")  # a task that uses it has imported it
    models = [each for each in network.module.modules() if peft and isinstance(each, peft.PeftModel)]
    adapters = [(model, name) for model in models for name in model.peft_config]
    if peft is None or len(adapters) != 1:
        raise OperatorError(
            f"the network of the task {task.name} has {len(adapters)} adapters from peft.get_peft_model, and "
            "--format peft needs one; use --format safetensors"
        )
    model, adapter = adapters[0]
    # The default, "auto", asks the Hugging Face Hub whether the vocabulary has changed.
    state = peft.get_peft_model_state_dict(model, adapter_name=adapter, save_embedding_layers=False)
    check_no_data_leak(task, state)
    saved = {name: _copy(tensor) for name, tensor in state.items()}
    trained = {**network.shared_tensors(), **network.local_tensors()}
    expected = {name: _copy(tensor) for name, tensor in trained.items() if tensor.is_floating_point()}

    def not_restored() -> list[str]:
        for name in expected:
            trained[name].fill_(torch.nan)
        peft.set_peft_model_state_dict(model, dict(saved), adapter_name=adapter)
        return [name for name, value in expected.items() if not torch.equal(trained[name], value)]

    # PEFT does not save what else has changed in the base model, such as BatchNorm's statistics, but it loads it.
    prefix = next(f"{name}." if name else "" for name, each in network.module.named_modules() if each is model)
    saved |= {name.removeprefix(prefix): expected[name] for name in not_restored() if name.startswith(prefix)}
    if lost := not_restored():
        raise OperatorError(
            f"an adapter can't hold the trained tensor {lost[0]}; make its layer part of the PEFT model "
            "(modules_to_save), or use --format safetensors"
        )
    config = json.loads(json.dumps(model.peft_config[adapter].to_dict(), default=sorted))
    return config, bytes(safetensors.torch.save(saved, {"format": "pt"}))


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().clone(memory_format=torch.contiguous_format)
