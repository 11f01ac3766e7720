"""Measures on the validation set how much a global model improves on a site's local model."""

import math
from collections.abc import Callable
from threading import Event

import torch
from torch import Tensor, nn

from appliance.common.ids import compute_digest
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.model_metadata import Gain, Metrics
from appliance.trainer.datasets.sample_datasets import Batch, split_indices
from appliance.trainer.personalization.acceptance import compute_metrics, rejection_reason
from appliance.trainer.personalization.cross_fitting import fold_masks, predict_logits
from appliance.trainer.personalization.ensemble_weights import (
    EnsembleWeights,
    fit_offset,
    fit_weights,
    is_worse_than_prior,
)
from appliance.trainer.personalization.study_loss import Interrupted, StudyLoss
from appliance.trainer.task import Task
from appliance.trainer.tensors.forward_pass import run_network
from appliance.trainer.tensors.nested_tensors import is_stacked, repeat_twice, to_device
from appliance.trainer.tensors.seeding import seed_each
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
    error = float(reductions.std()) / math.sqrt(len(reductions)) if len(reductions) > 1 else math.nan
    saved, error = (local_metrics.loss - global_metrics.loss, error) if math.isfinite(error) else (0.0, 0.0)
    why = NO_ENSEMBLE if trainer.task.classes else ""
    return Gain(compute_digest(global_model), global_metrics, local_metrics, None, saved, error, why)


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
    task, network = trainer.task, trainer.network.load(global_model)
    loss = StudyLoss(task, trainer.device, stop)
    train_logits, train_targets = predict_logits(trainer, network, task.training, stop)
    global_logits, targets = predict_logits(trainer, network, task.held_out, stop)
    local_logits, _ = predict_logits(trainer, load_local(), task.held_out, stop)
    # A custom loop may weight or resample the classes in ways that ``Task.loss`` doesn't show. A bias would undo that.
    offset = torch.zeros(task.classes) if task.has_own_loop else fit_offset(loss, train_logits, train_targets)
    is_local_only = is_worse_than_prior(loss, train_logits + offset, train_targets)

    def fit(mask: Tensor) -> EnsembleWeights:
        if is_local_only:
            return EnsembleWeights(1.0, offset.tolist())
        return fit_weights(loss, out_of_fold_logits[mask], global_logits[mask], targets[mask], offset)

    cross_fitted = torch.empty_like(global_logits)
    for mask in fold_masks(targets):
        cross_fitted[mask] = fit(~mask).combine(out_of_fold_logits[mask], global_logits[mask])
    weights = fit(torch.ones_like(targets, dtype=torch.bool))
    if loss.accepts_log_probabilities():
        # The second check is of the predictor itself, which differs a little from the cross-fitted ones.
        candidates = cross_fitted, weights.combine(local_logits, global_logits)
        reasons = (
            rejection_reason(trainer, loss, each, global_logits, targets, watched=watched) for each in candidates
        )
        why = next(filter(None, reasons), "")
    else:
        why = "the task's loss does not apply a softmax to the outputs"
    gain = Gain(
        compute_digest(global_model),
        compute_metrics(trainer, global_logits, targets),
        compute_metrics(trainer, out_of_fold_logits, targets),
        None if why else compute_metrics(trainer, cross_fitted, targets),
        *loss.reduction(out_of_fold_logits, global_logits if why else cross_fitted, targets),
        why=why,
    )
    return None if why else weights, gain


def _evaluate(trainer: Trainer, network: nn.Module, stop: Event) -> tuple[Metrics, Tensor]:
    """Return a network's validation metrics, and the individual losses of the first validation samples."""
    task, losses = trainer.task, list[float]()
    metrics = trainer.evaluator.evaluate(network, stop).metrics()
    indices = split_indices(torch.arange(min(len(task.held_out), _MAX_PER_SAMPLE_LOSSES)), 1)
    with torch.no_grad(), flush_denormals():
        for sample in seed_each(task.held_out.batches(indices), 0, trainer.device):
            if stop.is_set():
                raise Interrupted
            losses.append(_sample_loss(task, network, to_device(sample, trainer.device)))
    if metrics is None or stop.is_set():
        raise Interrupted
    return metrics, torch.tensor(losses, dtype=torch.float64)


def _sample_loss(task: Task, network: nn.Module, sample: Batch) -> float:
    try:
        return task.loss(run_network(task, network, sample[0]), sample[1]).item()
    except Exception:  # a network that ends in ``squeeze()`` needs two samples
        if not is_stacked(sample, 1):
            raise
    features, targets = repeat_twice(sample)
    return task.loss(run_network(task, network, features), targets).item()
