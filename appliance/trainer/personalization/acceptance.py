"""Decides whether a site predicts with its personalized model: only if it is no worse than the global model."""

from torch import Tensor

from appliance.protocol.metrics import LOSS, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.trainer.personalization.study_loss import StudyLoss
from appliance.trainer.trainer import Trainer


def compute_metrics(trainer: Trainer, logits: Tensor, targets: Tensor) -> Metrics:
    """Return the task's metrics of validation logits."""
    metrics = trainer.evaluator.score_batch(logits.to(trainer.device), targets.to(trainer.device)).metrics()
    assert metrics is not None  # noqa: S101 - the validation set is never empty
    return metrics


def rejection_reason(
    trainer: Trainer, loss: StudyLoss, logits: Tensor, global_logits: Tensor, targets: Tensor, *, watched: MetricSpec
) -> str:
    """Return why the personalized model with these validation logits must not be used, or an empty string.

    It must match the global model in the study's loss and in the watched metric. Class weights say which classes the
    study must find, so it must also match the recall of each upweighted class. What can't be measured counts as worse.
    """
    metrics, global_metrics = (compute_metrics(trainer, each, targets) for each in (logits, global_logits))
    for metric in (LOSS, watched):
        value, global_value = metric.get_value(metrics), metric.get_value(global_metrics)
        if value is None or global_value is None:
            return f"{metric.name} is undefined on this site's validation set"
        if metric.improvement(value, global_value) < 0:
            return f"personalization worsens {metric.name} on this site's validation set"
    for index in loss.upweighted_classes:
        is_member = targets == index
        if not is_member.any():
            return "this site's validation set lacks an upweighted class"
        found, global_found = ((each[is_member].argmax(1) == index).sum() for each in (logits, global_logits))
        if found < global_found:
            return "personalization lowers the recall of an upweighted class"
    return ""
