"""Compares a committed model with the state dict of its task's network, and completes it."""

from collections.abc import Mapping
from typing import NamedTuple

import safetensors.torch
import torch
from torch import Tensor, nn

from appliance.aggregation.serialization import Arrays
from appliance.common.errors import OperatorError
from appliance.trainer.export.program import check_no_data_leak
from appliance.trainer.task import Task


class Gaps(NamedTuple):
    """The entries of a network's state dict that a model lacks.

    Attributes:
        tied: maps each further name of a tied tensor to the name under which the model has that tensor.
        missing: the other entries that ``load_state_dict`` requires.
    """

    tied: dict[str, str]
    missing: list[str]


def find_gaps(network: nn.Module, arrays: Arrays) -> Gaps:
    """Return what a model's tensors lack for a strict ``load_state_dict``."""
    state = network.state_dict(keep_vars=True)
    present = {name: state[name] for name in arrays if name in state}
    names_by_id = {id(tensor): name for name, tensor in present.items()}
    # Modules decide what they require: BatchNorm does without its counter.
    absent = network.load_state_dict(present, strict=False).missing_keys

    tied = {}
    missing = []
    for name in absent:
        tensor_id = id(state[name])
        if tensor_id in names_by_id:
            tied[name] = names_by_id[tensor_id]
        else:
            missing.append(name)
    return Gaps(tied=tied, missing=missing)


def complete_state_dict(
    task: Task, network: nn.Module, arrays: Arrays, gaps: Gaps, metadata: Mapping[str, str]
) -> bytes:
    """Return a safetensors file with ``arrays`` and the network's missing tensors. Raises OperatorError."""
    state = network.state_dict()
    added = {name: state[name] for name in gaps.missing}
    for name, value in added.items():
        if not isinstance(value, Tensor) or value.layout is not torch.strided:
            raise OperatorError(
                f"safetensors can't store {name}, which is not a dense tensor",
                remedy="export without --complete and --own, and load the file with strict=False",
            )
    check_no_data_leak(task, added)

    # safetensors rejects tensors that share memory.
    tensors = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in added.items()}
    tensors |= {name: torch.tensor(array) for name, array in arrays.items()}
    return bytes(safetensors.torch.save(tensors, dict(metadata)))
