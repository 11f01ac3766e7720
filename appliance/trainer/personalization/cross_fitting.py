"""Cross-fitting: each validation sample is scored by a model whose choices were made on the other samples."""

import math
from collections.abc import Iterator
from threading import Event

import safetensors.torch
import torch
from torch import Tensor, nn

from appliance.aggregation.counts import IGNORE_INDEX
from appliance.tensors.nested_tensors import to_device
from appliance.trainer.datasets.sample_datasets import Rows, UnevenSamplesError, split_indices
from appliance.trainer.personalization.study_loss import Interrupted, StudyLoss
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.training_loop import flush_denormals

_FOLDS = 5
_MAX_LOGITS = 4_000_000
"""Maximum number of logits per model and dataset (16 MB). Larger datasets are subsampled with a fixed stride."""


def fold_masks(targets: Tensor) -> list[Tensor]:
    """Return a mask of the samples for each fold. Folds are stratified by class."""
    order = targets.argsort(stable=True)
    ranks = order.argsort()
    return [ranks % _FOLDS == fold for fold in range(_FOLDS)]


def sample_indices(dataset: Rows, classes: int) -> Tensor:
    """Return the indices of the samples whose logits are kept."""
    logit_count = len(dataset) * classes
    stride = math.ceil(logit_count / _MAX_LOGITS)
    return torch.arange(0, len(dataset), stride)


def has_plain_logits(trainer: Trainer) -> bool:
    """Return whether the network maps one argument to a tensor of logits, and each target is one class index."""
    task = trainer.task
    if not task.classes or task.multi_label:
        return False

    first_sample = torch.arange(1)
    features, targets = next(iter(task.held_out.batches([first_sample])))
    are_class_indices = isinstance(targets, Tensor) and targets.ndim == 1 and not targets.is_floating_point()
    if not are_class_indices:
        return False

    with torch.no_grad():
        inputs = task.inputs(to_device(features, trainer.device))
        try:
            network = trainer.network.module.train(mode=False)
            return isinstance(network(inputs), Tensor)
        except Exception:  # a network that takes several arguments may raise anything
            if isinstance(inputs, Tensor):
                raise
            return False


def predict_logits(trainer: Trainer, network: nn.Module, dataset: Rows, stop: Event) -> tuple[Tensor, Tensor]:
    """Return a network's logits for the labelled samples among ``sample_indices``, and the labels.

    Raises Interrupted if ``stop`` is set.
    """
    task = trainer.task

    def predict_batches(size: int) -> Iterator[tuple[Tensor, Tensor]]:
        indices = sample_indices(dataset, task.classes)
        for features, targets in dataset.batches(split_indices(indices, size)):
            if stop.is_set():
                raise Interrupted
            inputs = task.inputs(to_device(features, trainer.device))
            yield network(inputs).float().cpu(), targets.long().cpu()

    network.train(mode=False)
    with torch.no_grad(), flush_denormals():
        try:
            batches = list(predict_batches(trainer.evaluator.batch_size))
        except UnevenSamplesError:
            batches = list(predict_batches(size=1))

    logit_batches, label_batches = zip(*batches, strict=True)
    logits = torch.cat(logit_batches)
    labels = torch.cat(label_batches)
    is_labelled = labels != IGNORE_INDEX
    return logits[is_labelled], labels[is_labelled]


class OutOfFoldLogits:
    """The validation logits of an early-stopped model, without the optimism of having stopped on the same samples.

    Each fold gets the logits of the epoch that had the lowest loss on the other folds.
    """

    def __init__(self, loss: StudyLoss, state: bytes = b"") -> None:
        """``state`` is the result of ``to_bytes``."""
        self._loss = loss
        self._tensors = safetensors.torch.load(state) if state else {}

    @property
    def logits(self) -> Tensor:
        """The logits [samples, classes]. Available after the first call of ``add_epoch``."""
        return self._tensors["logits"]

    def add_epoch(self, logits: Tensor, targets: Tensor) -> None:
        """Record the validation logits after an epoch or a boosting round."""
        if not self._tensors:
            self._tensors = {"logits": logits.clone(), "losses": torch.full((_FOLDS,), math.inf, dtype=torch.float64)}

        best_losses = self._tensors["losses"]
        for fold, is_in_fold in enumerate(fold_masks(targets)):
            loss = self._loss(logits[~is_in_fold], targets[~is_in_fold])
            if loss < best_losses[fold]:
                best_losses[fold] = loss
                self.logits[is_in_fold] = logits[is_in_fold]

    def to_bytes(self) -> bytes:
        """Return the state as safetensors bytes; empty before the first epoch."""
        return safetensors.torch.save(self._tensors) if self._tensors else b""
