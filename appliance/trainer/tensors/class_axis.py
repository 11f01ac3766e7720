"""Finds the class axis of a sequence model's logits, for a batch whose length equals the number of classes."""

import contextlib
import functools
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from appliance.common.errors import OperatorError
from appliance.trainer.tensors.classification import require_logits
from appliance.trainer.tensors.forward_pass import run_network
from appliance.trainer.tensors.nested_tensors import map_tensors, repeat_twice, to_device
from appliance.trainer.tensors.seeding import seeded

if TYPE_CHECKING:
    from appliance.trainer.task import Task


def is_class_last(task: "Task") -> bool:
    """Return whether the logits are [samples, tokens, classes] rather than [samples, classes, tokens].

    A new network is run on a sample, shortened if necessary. Raises OperatorError if that leaves both possible.
    """
    with seeded(0), torch.no_grad():
        network = task.network().to(task.device).train(mode=False)
        sample = next(iter(task.held_out.batches([torch.zeros(1, dtype=torch.int64)])))
        features, targets = repeat_twice(tuple(to_device(part, task.device) for part in sample))
        length: int = targets.shape[-1]
        for axis, removed in ((1, 0), (1, 1), (-1, 1)):
            shorten = functools.partial(_shorten, axis=axis, length=length, removed=removed)
            with contextlib.suppress(Exception):  # a network for one length may raise anything
                _, second, last = require_logits(run_network(task, network, map_tensors(shorten, features))).shape
                if second != last and length - removed in (second, last) and (not removed or length in (second, last)):
                    return bool(second == length - removed)
    raise OperatorError(
        f"the task {task.name}: its sequences have as many tokens as there are classes, so the default loss can't tell "
        "the class axis of the logits; override Task.loss"
    )


def _shorten(tensor: Tensor, axis: int, length: int, removed: int) -> Tensor:
    return tensor.narrow(axis, 0, length - removed) if tensor.ndim > 1 and tensor.shape[axis] == length else tensor
