"""Fits and applies the weights of the ensemble of the local and the global model."""

import torch
from torch import Tensor

from appliance.trainer.personalization.store import EnsembleWeights
from appliance.trainer.personalization.study_loss import StudyLoss

_GRID_SIZE = 21
"""The number of candidate weights, evenly spaced over [0, 1]."""
_PRIOR_WEIGHT = 0.25
"""The local model's weight unless the validation set favours another."""
_PRIOR_STRENGTH = 4.0
"""Coefficient of the squared distance from the prior weight, which is added to the summed validation loss. The prior
dominates with few samples, and the data with many."""
_OFFSET_ITERATIONS = 50
_MIN_OFFSET_STEP = 1e-3


def combine_logits(weights: EnsembleWeights, local_logits: Tensor, global_logits: Tensor) -> Tensor:
    """Return the ensemble's log-probabilities [samples, classes], given the logits of both models.

    Averages probabilities, not log-probabilities. Otherwise a model that has never seen a class, and assigns it
    almost zero probability, would override the other model.
    """
    log_weights = torch.tensor([weights.share, 1.0 - weights.share], device=local_logits.device).log()
    shifted_logits = global_logits + torch.tensor(weights.offset, device=global_logits.device)
    local_term = log_weights[0] + local_logits.log_softmax(dim=1)
    global_term = log_weights[1] + shifted_logits.log_softmax(dim=1)
    return torch.logaddexp(local_term, global_term)


def fit_weights(
    loss: StudyLoss, local_logits: Tensor, global_logits: Tensor, targets: Tensor, offset: Tensor
) -> EnsembleWeights:
    """Return the weights that minimize the regularized loss, given both models' logits on validation samples."""

    def objective(weights: EnsembleWeights) -> float:
        penalty = _PRIOR_STRENGTH * loss.scale * (weights.share - _PRIOR_WEIGHT) ** 2
        combined = combine_logits(weights, local_logits, global_logits)
        return len(targets) * loss(combined, targets) + penalty

    shares = (round(step / (_GRID_SIZE - 1), 2) for step in range(_GRID_SIZE))
    candidates = (EnsembleWeights(share=share, offset=offset.tolist()) for share in shares)
    return min(candidates, key=objective)


def is_worse_than_prior(loss: StudyLoss, outputs: Tensor, targets: Tensor) -> bool:
    """Return whether a model's loss is significantly higher than the loss of the best constant prediction.

    This detects swapped labels. ``outputs`` are the bias-corrected logits for the site's training samples, because a
    small validation set would reveal the problem only late.
    """
    class_sizes = torch.bincount(targets, minlength=outputs.shape[1])
    frequencies = (class_sizes * loss.class_weights).clamp(min=1e-9)
    prior = frequencies.log().expand_as(outputs)
    if loss(outputs, targets) <= loss(prior, targets):
        return False

    excess_loss, standard_error = loss.reduction(outputs, prior, targets)
    return excess_loss > 2 * standard_error


def fit_offset(loss: StudyLoss, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the per-class logit bias that minimizes a model's loss.

    For the plain cross entropy, the bias matches the predicted class frequencies to the targets' frequencies. One
    pseudo-sample per class, with uniform logits, keeps the bias finite if a class is absent.

    The method is iterative scaling with backtracking. ``torch.optim`` would cost 75 MB to import.
    """
    uniform_logits, uniform_labels = loss.uniform_samples
    logits = torch.cat([outputs, uniform_logits])
    labels = torch.cat([targets, uniform_labels])

    offset = torch.zeros(outputs.shape[1])
    current_loss = loss(logits, labels)
    for _ in range(_OFFSET_ITERATIONS):
        improvement = _find_step(loss, logits + offset, labels, current_loss)
        if improvement is None:
            break
        step, current_loss = improvement
        offset = offset + step
    return offset - offset.mean()


def _find_step(loss: StudyLoss, logits: Tensor, labels: Tensor, current_loss: float) -> tuple[Tensor, float] | None:
    """Return a change of the bias that lowers the loss, and the new loss; None if the change would be negligible."""
    gradient = loss.gradient(logits, labels)
    upward = _log_positive_sums(-gradient)
    downward = _log_positive_sums(gradient)
    step = (upward - downward).clamp(-10, 10) / 2

    step_loss = loss(logits + step, labels)
    while step.abs().max() >= _MIN_OFFSET_STEP:
        half_step_loss = loss(logits + step / 2, labels)
        if step_loss < min(current_loss, half_step_loss):
            return step, step_loss
        step = step / 2
        step_loss = half_step_loss
    return None


def _log_positive_sums(values: Tensor) -> Tensor:
    """Return the logarithm of the sum of each column's positive values. It is finite even if a column has none."""
    sums = values.clamp(min=0).sum(dim=0)
    return sums.clamp(min=1e-30).log()
