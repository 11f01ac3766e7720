"""The default loss and accuracy, for the forms of outputs and targets that model zoos and datasets use."""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor
from torch.nn import functional

from appliance.common.errors import OperatorError
from appliance.trainer.tensors.nested_tensors import Nested

IGNORE_INDEX = -100
"""PyTorch's label for a sample, pixel or token that has none."""
_MAX_PROBABILITY = 1.001
_SUM_TOLERANCE = 0.02
"""Class probabilities may have been rounded, as in 0.33, 0.33, 0.33."""


class LabelError(ValueError):
    """A batch has an invalid label. ``sample_checks`` finds the sample."""


def main_output(outputs: Nested) -> Nested:
    """Return the logits among several outputs, or ``outputs`` itself if they can't be identified.

    They are called ``logits`` in transformers, GoogLeNet and Inception, and ``out`` in torchvision's segmentation
    models. In a tuple they come first.
    """
    if isinstance(outputs, Tensor):
        return outputs
    if isinstance(outputs, Mapping):
        return next((outputs[name] for name in ("logits", "out") if name in outputs), outputs)
    if hasattr(outputs, "logits"):
        return outputs.logits
    return outputs[0] if isinstance(outputs, tuple | list) and outputs else outputs


def require_logits(outputs: Nested) -> Tensor:
    """Like ``main_output``, but raise OperatorError if there are no logits."""
    logits = main_output(outputs)
    if not isinstance(logits, Tensor):
        fields = f" with {', '.join(map(str, outputs))}" if isinstance(outputs, Mapping) else ""
        raise OperatorError(
            f"the network returns {type(outputs).__name__}{fields}, but no logits; add a classification head, or "
            "set classes = 0 and override Task.loss"
        )
    return logits


def cross_entropy(outputs: Nested, targets: Nested, *, has_classes: bool, is_class_last: Callable[[], bool]) -> Tensor:
    """Return the mean cross-entropy for class indices of any dtype, or for class probabilities.

    Args:
        has_classes: whether float targets must sum to 1. Otherwise they may be any weights that are not negative.
        is_class_last: called if the shape of a sequence's logits doesn't show their class axis.
    """
    logits = require_logits(outputs)
    if not isinstance(targets, Tensor):
        raise OperatorError(f"the targets are a {type(targets).__name__}, not a tensor; override Task.loss")
    if logits.ndim == 3 and targets.shape == logits.shape[:2]:
        # Language models put the class last, and PyTorch second. A sequence as long as the classes fits both.
        is_last = logits.shape[1] != logits.shape[2] or hasattr(outputs, "logits") or is_class_last()
        logits = logits.transpose(1, 2) if is_last else logits
    if logits.ndim < 2 or logits.shape[1] < 2:
        raise OperatorError(
            f"the network's outputs have shape {tuple(logits.shape)}, but the default loss needs one logit for each of "
            "at least two classes; for regression or a single logit, override Task.loss"
        )
    if targets.shape == logits.shape:
        if targets.ndim > 2 and _sums_to_one(targets, -1) and not _sums_to_one(targets, 1):
            raise OperatorError(
                f"the targets of shape {tuple(targets.shape)} have the classes last, but the default loss needs class "
                "probabilities in dimension 1; use class indices, or override Task.loss"
            )
        if has_classes or not targets.is_floating_point():
            _require_one_class(targets)
        elif bool((targets < 0).any()):
            raise LabelError("a class probability is negative")
        return functional.cross_entropy(logits, targets if targets.is_floating_point() else targets.to(logits.dtype))
    return functional.cross_entropy(logits, class_indices(logits, targets))


def class_indices(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the targets as int64 indices into dimension 1 of the logits; of probabilities, the most likely class.

    Raises LabelError if one is out of range, and OperatorError if the shapes don't match.
    """
    if targets.shape == logits.shape:
        _require_one_class(targets)
        return targets.float().argmax(1)
    shape = (*logits.shape[:1], *logits.shape[2:])
    if targets.shape not in (shape, (shape[0], 1, *shape[1:])):
        raise OperatorError(
            f"the network's outputs have shape {tuple(logits.shape)}, so the targets must have shape {shape}, but they "
            f"have shape {tuple(targets.shape)}; reshape them, or override Task.loss"
        )
    labels = targets.reshape(shape).long()
    # Checked here, because a label out of range makes a CUDA device unusable for the rest of the process.
    is_valid = ((labels >= 0) & (labels < logits.shape[1])) | (labels == IGNORE_INDEX)
    if targets.is_floating_point():
        is_valid &= labels == targets.reshape(shape)
    if not bool(is_valid.all()):
        raise LabelError("a label is not a class index")
    return labels


def _require_one_class(targets: Tensor) -> None:
    if bool((targets < 0).any()) or not _sums_to_one(targets, 1):
        raise LabelError("a target is neither one-hot nor class probabilities that sum to 1")


def _sums_to_one(targets: Tensor, axis: int) -> bool:
    return bool(((targets.float().sum(axis) - 1).abs() <= _SUM_TOLERANCE).all())


def binary_cross_entropy(outputs: Nested, targets: Tensor) -> Tensor:
    """Return the mean loss of multi-label classification."""
    logits = require_logits(outputs)
    if logits.shape != targets.shape:
        raise OperatorError(
            f"multi_label needs outputs and targets of shape [samples, classes], but they have shapes "
            f"{tuple(logits.shape)} and {tuple(targets.shape)}"
        )
    if bool(((targets < 0) | (targets > _MAX_PROBABILITY)).any()):
        raise LabelError("a label is not between 0 and 1")
    return functional.binary_cross_entropy_with_logits(logits, targets.to(logits.dtype))


def binary_labels(targets: Tensor) -> Tensor:
    """Return multi-label targets as booleans. Raises LabelError unless all are 0 or 1."""
    if not bool(((targets == 0) | (targets == 1)).all()):
        raise LabelError("a label is neither 0 nor 1")
    return targets.bool()


def count_correct(outputs: Nested, targets: Nested, *, has_classes: bool, multi_label: bool) -> int:
    """Return the number of correctly classified samples; 0 unless there is a logit for each sample and class."""
    logits = main_output(outputs)
    if not isinstance(logits, Tensor) or not isinstance(targets, Tensor) or logits.ndim != 2 or logits.shape[1] < 2:
        return 0
    if multi_label:
        return int(((logits > 0) == (targets > 0.5)).all(1).sum())
    if has_classes and targets.shape == logits.shape:
        targets = targets.to(torch.float32).argmax(1)
    elif targets.numel() != len(logits) or (targets.is_floating_point() and not has_classes):
        return 0
    return int((logits.argmax(1) == targets.reshape(-1)).sum())
