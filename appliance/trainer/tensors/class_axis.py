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
        first_index = torch.zeros(1, dtype=torch.int64)
        batches = iter(task.held_out.batches([first_index]))
        sample = tuple(to_device(part, task.device) for part in next(batches))
        features, targets = repeat_twice(sample)
        length: int = targets.shape[-1]

        # Try the whole sample, and then one token fewer along each axis on which the features may have their tokens.
        for axis, tokens in ((1, length), (1, length - 1), (-1, length - 1)):
            shorten = functools.partial(_shorten, axis=axis, length=length, new_length=tokens)
            with contextlib.suppress(Exception):  # a network for one length may raise anything
                outputs = run_network(task, network, map_tensors(shorten, features))
                _, second_size, last_size = require_logits(outputs).shape
                # In a shortened sample, the class axis still has the size ``length``.
                has_expected_sizes = {tokens, length}.issubset((second_size, last_size))
                if has_expected_sizes and second_size != last_size:
                    return bool(second_size == tokens)

    raise OperatorError(
        f"the task {task.name}: its sequences have as many tokens as there are classes, so the default loss can't tell "
        "the class axis of the logits; override Task.loss"
    )


def _shorten(tensor: Tensor, axis: int, length: int, new_length: int) -> Tensor:
    """Cut an axis of size ``length`` to ``new_length``. A tensor whose axis has another size stays as it is."""
    if tensor.ndim > 1 and tensor.shape[axis] == length:
        return tensor.narrow(axis, start=0, length=new_length)
    return tensor
