"""Measures on the validation set how much a global model improves on a site's local model."""

import math
from collections.abc import Callable
from threading import Event

import torch
from torch import Tensor, nn
from torch.nn import functional

from appliance.common.ids import compute_digest
from appliance.common.model_metadata import Gain, Metrics
from appliance.trainer.personalization.ensemble_weights import (
    EnsembleWeights,
    fit_offset,
    fit_weights,
    is_worse_than_prior,
)
from appliance.trainer.sample_datasets import Rows, split_indices
from appliance.trainer.trainer import Trainer
from appliance.trainer.training_loop import flush_denormals

_MAX_LOGITS = 4_000_000
"""Maximum number of logits per model and dataset (16 MB). Larger datasets are subsampled with a fixed stride."""
_MAX_PER_SAMPLE_LOSSES = 500
"""For tasks without classes, the gain is estimated from the per-sample losses of at most this many samples."""

LocalModelLoader = Callable[[], nn.Module]
"""Loads the local model. It may reuse the trainer's network, so the global model must be evaluated first."""


class Interrupted(Exception):  # noqa: N818 - not an error: a round has preempted the operation
    """The operation was stopped without a result and can be retried later."""


def compare(
    trainer: Trainer, global_model: bytes, load_local: LocalModelLoader, stop: Event
) -> tuple[EnsembleWeights | None, Gain]:
    """Return the weights for ensembling a global model with the local model, and the gain from the global model.

    Tasks without classes can't be ensembled, so their weights are None. Raises Interrupted if ``stop`` is set.
    """
    if trainer.task.classes:
        return _compare_classifiers(trainer, global_model, load_local, stop)
    global_metrics, global_losses = _evaluate(trainer, trainer.network.load(global_model), stop)
    local_metrics, local_losses = _evaluate(trainer, load_local(), stop)
    return None, Gain(
        compute_digest(global_model),
        global_metrics,
        local_metrics,
        None,
        *_mean_and_stderr(local_losses - global_losses),
    )


def _compare_classifiers(
    trainer: Trainer, global_model: bytes, load_local: LocalModelLoader, stop: Event
) -> tuple[EnsembleWeights, Gain]:
    task, network = trainer.task, trainer.network.load(global_model)
    train_logits, train_targets = _predict_logits(trainer, network, task.training, stop)
    global_logits, targets = _predict_logits(trainer, network, task.held_out, stop)
    local_logits, _ = _predict_logits(trainer, load_local(), task.held_out, stop)
    all_logits, all_targets = torch.cat([train_logits, global_logits]), torch.cat([train_targets, targets])
    offset = fit_offset(all_logits, all_targets)
    local_only = (
        EnsembleWeights(1.0, offset.tolist()) if is_worse_than_prior(all_logits + offset, all_targets) else None
    )
    ensemble_outputs = torch.empty_like(global_logits)
    for fold, other_fold in ((slice(0, None, 2), slice(1, None, 2)), (slice(1, None, 2), slice(0, None, 2))):
        # Two-fold cross-validation: each half is evaluated with weights fitted on the other half.
        weights = local_only or fit_weights(
            local_logits[other_fold], global_logits[other_fold], targets[other_fold], offset
        )
        ensemble_outputs[fold] = weights.combine(local_logits[fold], global_logits[fold])
    local_losses, ensemble_losses = (
        functional.cross_entropy(logits, targets, reduction="none") for logits in (local_logits, ensemble_outputs)
    )
    global_metrics, local_metrics, ensemble_metrics = (
        _compute_metrics(trainer, logits, targets) for logits in (global_logits, local_logits, ensemble_outputs)
    )
    gain = Gain(
        compute_digest(global_model),
        global_metrics,
        local_metrics,
        ensemble_metrics,
        *_mean_and_stderr(local_losses - ensemble_losses),
    )
    return local_only or fit_weights(local_logits, global_logits, targets, offset), gain


def _predict_logits(trainer: Trainer, network: nn.Module, dataset: Rows, stop: Event) -> tuple[Tensor, Tensor]:
    """Return a network's logits for a dataset, and the corresponding labels."""
    stride = -(-len(dataset) * trainer.task.classes // _MAX_LOGITS)
    batches = list[tuple[Tensor, Tensor]]()
    network.train(mode=False)
    with torch.no_grad(), flush_denormals():
        for features, targets in dataset.batches(
            split_indices(torch.arange(0, len(dataset), stride), trainer.evaluator.batch_size)
        ):
            if stop.is_set():
                raise Interrupted
            batches.append((network(trainer.task.inputs(features.to(trainer.device))).float().cpu(), targets.cpu()))
    outputs, labels = zip(*batches, strict=True)
    return torch.cat(outputs), torch.cat(labels)


def _compute_metrics(trainer: Trainer, outputs: Tensor, targets: Tensor) -> Metrics:
    metrics = trainer.evaluator.score_batch(outputs, targets).metrics()
    assert metrics is not None  # noqa: S101 - the validation set is never empty
    return metrics


def _evaluate(trainer: Trainer, network: nn.Module, stop: Event) -> tuple[Metrics, Tensor]:
    """Return a network's validation metrics, and the individual losses of the first validation samples."""
    task, losses = trainer.task, list[float]()
    metrics = trainer.evaluator.evaluate(network, stop).metrics()
    indices = split_indices(torch.arange(min(len(task.held_out), _MAX_PER_SAMPLE_LOSSES)), 1)
    with torch.no_grad(), flush_denormals():
        for features, targets in task.held_out.batches(indices):
            if stop.is_set():
                raise Interrupted
            outputs = network(task.inputs(features.to(trainer.device)))
            losses.append(task.loss(outputs, targets.to(trainer.device)).item())
    if metrics is None or stop.is_set():
        raise Interrupted
    return metrics, torch.tensor(losses, dtype=torch.float64)


def _mean_and_stderr(loss_reductions: Tensor) -> tuple[float, float]:
    """Return the mean and its standard error, or zeros if either is not finite."""
    mean, error = (
        float(loss_reductions.mean()),
        float(loss_reductions.std()) / math.sqrt(len(loss_reductions)) if len(loss_reductions) > 1 else 0.0,
    )
    return (mean, error) if math.isfinite(mean) and math.isfinite(error) else (0.0, 0.0)
