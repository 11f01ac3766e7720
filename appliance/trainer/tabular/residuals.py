"""Summarizes a tabular regression model's residuals on the validation set, for this site's console."""

import numpy as np
import torch
from numpy.typing import NDArray

from appliance.common.small_counts import MIN_VALIDATION_SAMPLES
from appliance.protocol.model_metadata import MAX_RESIDUAL_BINS, ResidualBin
from appliance.tensors.forward_pass import run_network
from appliance.tensors.nested_tensors import to_device
from appliance.trainer.evaluation.evaluator import HeartbeatCallback
from appliance.trainer.trainer import Trainer


def residual_bins(trainer: Trainer, model: bytes, heartbeat: HeartbeatCallback) -> tuple[ResidualBin, ...]:
    """Load a model into the trainer's network, and return its binned residuals."""
    trainer.network.load(model)
    task = trainer.task
    network = trainer.network.module.train(mode=False)

    predictions = []
    targets = []
    indices = torch.arange(len(task.held_out))
    batches = torch.split(indices, trainer.evaluator.batch_size)
    with torch.no_grad():
        for features, labels in task.held_out.batches(batches):
            outputs = run_network(task, network, to_device(features, trainer.device))
            predicted_means = task.answers(outputs)[:, 0]
            predictions.append(predicted_means.cpu())
            targets.append(labels)
            heartbeat()

    all_predictions = torch.cat(predictions).double().numpy()
    all_targets = torch.cat(targets).double().numpy()
    return bin_residuals(all_predictions, all_targets)


def bin_residuals(predictions: NDArray[np.float64], targets: NDArray[np.float64]) -> tuple[ResidualBin, ...]:
    """Group rows of similar predictions into bins of equal size. Empty for a diverged model, or too few rows.

    The node's operators need not have access to the data, so no bin has fewer rows than a shared metric needs.
    """
    residuals = targets - predictions
    count = min(MAX_RESIDUAL_BINS, len(residuals) // MIN_VALIDATION_SAMPLES)
    if not count or not np.isfinite(residuals).all():
        return ()

    order = np.argsort(predictions, kind="stable")
    bins = []
    for rows in np.array_split(order, count):
        residual_bin = ResidualBin(
            rows=len(rows),
            predicted=predictions[rows].mean().item(),
            mean=residuals[rows].mean().item(),
            std=residuals[rows].std().item(),
        )
        bins.append(residual_bin)
    return tuple(bins)
