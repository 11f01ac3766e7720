"""Finds the class axis of a sequence model's logits, for a batch whose length equals the number of classes."""

import contextlib
import functools

from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.tensors.classification import require_logits
from appliance.tensors.forward_pass import BatchHooks, run_network
from appliance.tensors.nested_tensors import Nested, map_tensors, repeat_twice


def is_class_last(task: BatchHooks, network: nn.Module, sample: tuple[Nested, Nested]) -> bool:
    """Return whether the logits are [samples, tokens, classes] rather than [samples, classes, tokens].

    The network runs on ``sample``, a batch of one that is shortened if necessary. Raises OperatorError if both orders
    remain possible.
    """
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
