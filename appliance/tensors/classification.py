"""The default loss and accuracy, for the forms of outputs and targets that model zoos and datasets use."""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor
from torch.nn import functional

from appliance.aggregation.counts import IGNORE_INDEX
from appliance.common.errors import OperatorError
from appliance.tensors.nested_tensors import Nested

PROBABILITY_DECIMALS = 6
"""The precision of the probabilities in a file of predictions."""
_MAX_PROBABILITY = 1.001
_SUM_TOLERANCE = 0.02
"""Class probabilities may have been rounded, as in 0.33, 0.33, 0.33."""


class LabelError(ValueError):
    """A batch has an invalid label. ``training.sample_checks`` finds the sample."""


def main_output(outputs: Nested) -> Nested:
    """Return the logits among several outputs, or ``outputs`` itself if they can't be identified.

    They are called ``logits`` in transformers, GoogLeNet and Inception, and ``out`` in torchvision's segmentation
    models. In a tuple they come first.
    """
    if isinstance(outputs, Tensor):
        return outputs
    if isinstance(outputs, Mapping):
        for name in ("logits", "out"):
            if name in outputs:
                return outputs[name]
        return outputs
    if hasattr(outputs, "logits"):
        return outputs.logits
    if isinstance(outputs, tuple | list) and outputs:
        return outputs[0]
    return outputs


def require_logits(outputs: Nested) -> Tensor:
    """Like ``main_output``, but raise OperatorError if there are no logits."""
    logits = main_output(outputs)
    if isinstance(logits, Tensor):
        return logits

    returned = type(outputs).__name__
    if isinstance(outputs, Mapping):
        fields = ", ".join(map(str, outputs))
        returned += f" with {fields}"
    raise OperatorError(
        f"the network returns {returned}, but no logits",
        remedy="add a classification head, or set classes = 0 and override Task.loss",
    )


def cross_entropy(outputs: Nested, targets: Nested, *, has_classes: bool, is_class_last: Callable[[], bool]) -> Tensor:
    """Return the mean cross-entropy for class indices of any dtype, or for class probabilities.

    Args:
        has_classes: whether float targets must sum to 1. Otherwise they may be any weights that are not negative.
        is_class_last: called if the shape of a sequence's logits doesn't show their class axis.
    """
    logits = require_logits(outputs)
    if not isinstance(targets, Tensor):
        raise OperatorError(f"the targets are a {type(targets).__name__}, not a tensor; override Task.loss")

    has_label_per_token = logits.ndim == 3 and targets.shape == logits.shape[:2]
    if has_label_per_token:
        # Language models put the class last, and PyTorch second. A sequence as long as the classes fits both.
        is_ambiguous = logits.shape[1] == logits.shape[2] and not hasattr(outputs, "logits")
        if not is_ambiguous or is_class_last():
            logits = logits.transpose(1, 2)
    if logits.ndim < 2 or logits.shape[1] < 2:
        raise OperatorError(
            f"the network's outputs have shape {tuple(logits.shape)}, but the default loss needs one logit for each of "
            "at least two classes; for regression or a single logit, override Task.loss"
        )

    if targets.shape != logits.shape:
        return functional.cross_entropy(logits, class_indices(logits, targets))

    _validate_probabilities(targets, has_classes=has_classes)
    if not targets.is_floating_point():
        targets = targets.to(logits.dtype)
    return functional.cross_entropy(logits, targets)


def _validate_probabilities(targets: Tensor, *, has_classes: bool) -> None:
    """Check targets that have a value for each class. Raises OperatorError or LabelError."""
    may_have_classes_last = targets.ndim > 2 and _sums_to_one(targets, axis=-1)
    if may_have_classes_last and not _sums_to_one(targets, axis=1):
        raise OperatorError(
            f"the targets of shape {tuple(targets.shape)} have the classes last, but the default loss needs class "
            "probabilities in dimension 1",
            remedy="use class indices, or override Task.loss",
        )

    if has_classes or not targets.is_floating_point():
        _require_one_class(targets)
    elif (targets < 0).any():
        raise LabelError("a class probability is negative")


def class_indices(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the targets as int64 indices into dimension 1 of the logits. Probabilities give their most likely class.

    Raises LabelError if a label is out of range, and OperatorError if the shapes don't match.
    """
    if targets.shape == logits.shape:
        _require_one_class(targets)
        return targets.float().argmax(dim=1)

    shape = (*logits.shape[:1], *logits.shape[2:])  # without the class axis
    unsqueezed_shape = (shape[0], 1, *shape[1:])
    if targets.shape not in (shape, unsqueezed_shape):
        raise OperatorError(
            f"the network's outputs have shape {tuple(logits.shape)}, so the targets must have shape {shape}, but they "
            f"have shape {tuple(targets.shape)}; reshape them, or override Task.loss"
        )

    labels = targets.reshape(shape).long()
    # Checked here, because a label out of range makes a CUDA device unusable for the rest of the process.
    is_in_range = (labels >= 0) & (labels < logits.shape[1])
    is_valid = is_in_range | (labels == IGNORE_INDEX)
    if targets.is_floating_point():
        is_whole_number = labels == targets.reshape(shape)
        is_valid &= is_whole_number
    if torch._C._are_functorch_transforms_active():  # vmap can't branch on values, so let the loss reject the label
        return labels.where(is_valid, logits.shape[1])
    if not is_valid.all():
        raise LabelError("a label is not a class index")
    return labels


def _require_one_class(targets: Tensor) -> None:
    if (targets < 0).any() or not _sums_to_one(targets, axis=1):
        raise LabelError("a target is neither one-hot nor class probabilities that sum to 1")


def _sums_to_one(targets: Tensor, axis: int) -> bool:
    sums = targets.float().sum(axis)
    is_close = (sums - 1).abs() <= _SUM_TOLERANCE
    return bool(is_close.all())


def binary_cross_entropy(outputs: Nested, targets: Tensor) -> Tensor:
    """Return the mean loss over the known labels of a multi-label task; NaN if there are none."""
    logits = require_logits(outputs)
    if logits.shape != targets.shape:
        raise OperatorError(
            f"multi_label needs outputs and targets of shape [samples, classes], but they have shapes "
            f"{tuple(logits.shape)} and {tuple(targets.shape)}"
        )

    is_known = ~is_missing_label(targets)
    if not is_known.all():
        logits = logits[is_known]
        targets = targets[is_known]

    is_out_of_range = (targets < 0) | (targets > _MAX_PROBABILITY)
    if is_out_of_range.any():
        raise LabelError("a label is not between 0 and 1")
    return functional.binary_cross_entropy_with_logits(logits, targets.to(logits.dtype))


def is_missing_label(targets: Tensor) -> Tensor:
    return targets.isnan() | (targets.float() == IGNORE_INDEX)


def binary_labels(targets: Tensor) -> Tensor:
    """Return multi-label targets as floats. Raises LabelError unless all are 0, 1 or missing."""
    is_binary = (targets == 0) | (targets == 1) | is_missing_label(targets)
    if not is_binary.all():
        raise LabelError("a label is neither 0 nor 1")
    return targets.float()


def predict_classes(logits: Tensor, threshold: float | None) -> Tensor:
    """Return the class indices for logits [samples, classes]. Without a threshold, they are the likeliest classes."""
    if threshold is None:
        return logits.argmax(dim=1)

    probabilities = torch.softmax(logits.float(), dim=1)
    # Rounded as in a file of predictions, so that a threshold read from it selects the rows that it appears to.
    rounded = probabilities[:, 1].double().round(decimals=PROBABILITY_DECIMALS)
    return (rounded >= threshold).long()


def count_correct(
    outputs: Nested, targets: Nested, *, has_classes: bool, multi_label: bool, threshold: float | None = None
) -> int:
    """Return the number of correctly classified samples; 0 unless there is a logit for each sample and class."""
    logits = main_output(outputs)
    if not isinstance(logits, Tensor) or not isinstance(targets, Tensor):
        return 0
    if logits.ndim != 2 or logits.shape[1] < 2:
        return 0

    if multi_label:
        predicted = logits > 0
        actual = targets > 0.5
        is_wrong = (predicted != actual) & ~is_missing_label(targets)
        is_correct = ~is_wrong.any(dim=1)
        return int(is_correct.sum())

    is_regression = targets.is_floating_point() and not has_classes
    if has_classes and targets.shape == logits.shape:
        labels = targets.to(torch.float32).argmax(dim=1)
    elif targets.numel() == len(logits) and not is_regression:
        labels = targets.reshape(-1)
    else:
        return 0
    is_correct = predict_classes(logits, threshold) == labels
    return int(is_correct.sum())
