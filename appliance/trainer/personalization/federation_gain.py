"""Measures on the validation set how much a global model improves on a site's local model."""

import math
from collections.abc import Callable
from threading import Event

import torch
from torch import Tensor, nn

from appliance.common.ids import compute_digest
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.model_metadata import Gain, Metrics
from appliance.tensors.forward_pass import run_network
from appliance.tensors.nested_tensors import is_stacked, repeat_twice, to_device
from appliance.tensors.seeding import seed_each
from appliance.trainer.datasets.sample_datasets import Batch, split_indices
from appliance.trainer.personalization.acceptance import compute_metrics, rejection_reason
from appliance.trainer.personalization.cross_fitting import fold_masks, predict_logits
from appliance.trainer.personalization.ensemble_weights import (
    combine_logits,
    fit_offset,
    fit_weights,
    is_worse_than_prior,
)
from appliance.trainer.personalization.store import EnsembleWeights
from appliance.trainer.personalization.study_loss import Interrupted, StudyLoss
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.training_loop import flush_denormals

NO_ENSEMBLE = "personalization needs one tensor of logits and one class index per sample"
_MAX_PER_SAMPLE_LOSSES = 500
"""Without an ensemble, the gain's standard error comes from the per-sample losses of at most this many samples."""

LocalModelLoader = Callable[[], nn.Module]
"""Loads the local model. It may reuse the trainer's network, so the global model must be evaluated first."""


def compare_without_ensemble(trainer: Trainer, global_model: bytes, load_local: LocalModelLoader, stop: Event) -> Gain:
    """Return the gain from a global model for a task that can't be ensembled. Raises Interrupted if ``stop`` is set."""
    global_metrics, global_losses = _evaluate(trainer, trainer.network.load(global_model), stop)
    local_metrics, local_losses = _evaluate(trainer, load_local(), stop)

    reductions = local_losses - global_losses
    reductions = reductions[~reductions.isnan()]  # a sample whose targets the loss ignores
    error = math.nan
    if len(reductions) > 1:
        error = float(reductions.std()) / math.sqrt(len(reductions))

    if math.isfinite(error):
        loss_reduction = local_metrics.loss - global_metrics.loss
    else:
        loss_reduction = 0.0
        error = 0.0

    reason = NO_ENSEMBLE if trainer.task.classes else ""
    return Gain(
        model=compute_digest(global_model),
        together=global_metrics,
        alone=local_metrics,
        own=None,
        saved=loss_reduction,
        error=error,
        why=reason,
    )


def compare_classifiers(
    trainer: Trainer,
    global_model: bytes,
    load_local: LocalModelLoader,
    out_of_fold_logits: Tensor,
    stop: Event,
    *,
    watched: MetricSpec,
) -> tuple[EnsembleWeights | None, Gain]:
    """Return the weights for ensembling a global model with the local model, and the gain from the global model.

    The weights are None if the site must predict with the global model, and ``Gain.why`` then has the reason. Raises
    Interrupted if ``stop`` is set.

    Args:
        out_of_fold_logits: the local model's cross-fitted validation logits (``OutOfFoldLogits``).
    """
    task = trainer.task
    network = trainer.network.load(global_model)
    loss = StudyLoss(task, trainer.device, stop)
    train_logits, train_targets = predict_logits(trainer, network, task.training, stop)
    global_logits, targets = predict_logits(trainer, network, task.held_out, stop)
    local_logits, _ = predict_logits(trainer, load_local(), task.held_out, stop)

    # A custom loop may weight or resample the classes in ways that ``Task.loss`` doesn't show. A bias would undo that.
    if task.has_own_loop:
        offset = torch.zeros(task.classes)
    else:
        offset = fit_offset(loss, train_logits, train_targets)
    is_local_only = is_worse_than_prior(loss, train_logits + offset, train_targets)

    def fit(mask: Tensor) -> EnsembleWeights:
        if is_local_only:
            return EnsembleWeights(share=1.0, offset=offset.tolist())
        return fit_weights(loss, out_of_fold_logits[mask], global_logits[mask], targets[mask], offset)

    cross_fitted = torch.empty_like(global_logits)
    for is_in_fold in fold_masks(targets):
        fold_weights = fit(~is_in_fold)
        cross_fitted[is_in_fold] = combine_logits(
            fold_weights, out_of_fold_logits[is_in_fold], global_logits[is_in_fold]
        )
    all_samples = torch.ones_like(targets, dtype=torch.bool)
    weights = fit(all_samples)

    if loss.accepts_log_probabilities():
        ensemble_logits = combine_logits(weights, local_logits, global_logits)
        reason = rejection_reason(trainer, loss, cross_fitted, global_logits, targets, watched=watched)
        if not reason:
            # The predictor itself differs a little from the cross-fitted predictors.
            reason = rejection_reason(trainer, loss, ensemble_logits, global_logits, targets, watched=watched)
    else:
        reason = "the task's loss does not apply a softmax to the outputs"

    global_metrics = compute_metrics(trainer, global_logits, targets)
    local_metrics = compute_metrics(trainer, out_of_fold_logits, targets)
    if reason:
        accepted_weights = None
        ensemble_metrics = None
        used_logits = global_logits
    else:
        accepted_weights = weights
        ensemble_metrics = compute_metrics(trainer, cross_fitted, targets)
        used_logits = cross_fitted

    loss_reduction, error = loss.reduction(out_of_fold_logits, used_logits, targets)
    gain = Gain(
        model=compute_digest(global_model),
        together=global_metrics,
        alone=local_metrics,
        own=ensemble_metrics,
        saved=loss_reduction,
        error=error,
        why=reason,
    )
    return accepted_weights, gain


def _evaluate(trainer: Trainer, network: nn.Module, stop: Event) -> tuple[Metrics, Tensor]:
    """Return a network's validation metrics, and the individual losses of the first validation samples."""
    task = trainer.task
    metrics = trainer.evaluator.evaluate(network, stop).metrics()

    sample_count = min(len(task.held_out), _MAX_PER_SAMPLE_LOSSES)
    indices = split_indices(torch.arange(sample_count), size=1)
    losses = []
    with torch.no_grad(), flush_denormals():
        for sample in seed_each(task.held_out.batches(indices), seed=0, device=trainer.device):
            if stop.is_set():
                raise Interrupted
            loss = _sample_loss(task, network, to_device(sample, trainer.device))
            losses.append(loss)

    if metrics is None or stop.is_set():
        raise Interrupted
    return metrics, torch.tensor(losses, dtype=torch.float64)


def _sample_loss(task: Task, network: nn.Module, sample: Batch) -> float:
    """Return the loss of a batch that has one sample."""
    try:
        return _batch_loss(task, network, sample)
    except Exception:  # a network that ends in ``squeeze()`` needs two samples
        if not is_stacked(sample, count=1):
            raise
    return _batch_loss(task, network, repeat_twice(sample))


def _batch_loss(task: Task, network: nn.Module, batch: Batch) -> float:
    features, targets = batch
    outputs = run_network(task, network, features)
    return task.loss(outputs, targets).item()
