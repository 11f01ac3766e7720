"""Decides whether a site predicts with its personalized model: only if it is no worse than the global model."""

from torch import Tensor

from appliance.protocol.metrics import LOSS, MetricSpec
from appliance.protocol.model_metadata import Metrics
from appliance.tensors.classification import predict_classes
from appliance.trainer.personalization.study_loss import StudyLoss
from appliance.trainer.trainer import Trainer


def compute_metrics(trainer: Trainer, logits: Tensor, targets: Tensor) -> Metrics:
    """Return the task's metrics of validation logits."""
    counts = trainer.evaluator.score_batch(logits.to(trainer.device), targets.to(trainer.device))
    metrics = counts.metrics()
    assert metrics is not None  # noqa: S101 - the validation set is never empty
    return metrics


def rejection_reason(
    trainer: Trainer, loss: StudyLoss, logits: Tensor, global_logits: Tensor, targets: Tensor, *, watched: MetricSpec
) -> str:
    """Return why the personalized model with these validation logits must not be used, or an empty string.

    The model must be at least as good as the global model in the study's loss and in the watched metric. Class weights
    say which classes the study must find, so the same holds for the recall of each upweighted class. A metric that
    can't be measured counts as worse.
    """
    metrics = compute_metrics(trainer, logits, targets)
    global_metrics = compute_metrics(trainer, global_logits, targets)
    for metric in (LOSS, watched):
        value = metric.get_value(metrics)
        global_value = metric.get_value(global_metrics)
        if value is None or global_value is None:
            return f"{metric.name} is undefined on this site's validation set"
        if metric.improvement(value, global_value) < 0:
            return f"personalization worsens {metric.name} on this site's validation set"

    threshold = trainer.task.study_threshold
    for label in loss.upweighted_classes:
        is_member = targets == label
        if not is_member.any():
            return "this site's validation set lacks an upweighted class"
        is_correct = predict_classes(logits[is_member], threshold) == label
        is_global_correct = predict_classes(global_logits[is_member], threshold) == label
        if is_correct.sum() < is_global_correct.sum():
            return "personalization lowers the recall of an upweighted class"
    return ""
