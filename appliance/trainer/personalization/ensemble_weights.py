"""Fits and applies the weights of the ensemble of the local and the global model."""

import torch
from msgspec import Struct
from torch import Tensor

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


class EnsembleWeights(Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters that combine the logits of both models into one prediction.

    Attributes:
        share: the ensemble weight of the local model's probabilities, in [0, 1].
        offset: a per-class bias for the global model's logits, which corrects for label shift.
    """

    share: float
    offset: list[float]

    def combine(self, local_logits: Tensor, global_logits: Tensor) -> Tensor:
        """Return the ensemble's log-probabilities [samples, classes], given the logits of both models.

        Averages probabilities, not log-probabilities. Otherwise a model that has never seen a class, and assigns it
        almost zero probability, would override the other model.
        """
        log_weights = torch.tensor([self.share, 1.0 - self.share], device=local_logits.device).log()
        shifted_logits = global_logits + torch.tensor(self.offset, device=global_logits.device)
        return torch.logaddexp(
            log_weights[0] + local_logits.log_softmax(1), log_weights[1] + shifted_logits.log_softmax(1)
        )


def fit_weights(
    loss: StudyLoss, local_logits: Tensor, global_logits: Tensor, targets: Tensor, offset: Tensor
) -> EnsembleWeights:
    """Return the weights that minimize the regularized loss, given both models' logits on validation samples."""

    def objective(weights: EnsembleWeights) -> float:
        penalty = _PRIOR_STRENGTH * loss.scale * (weights.share - _PRIOR_WEIGHT) ** 2
        return len(targets) * loss(weights.combine(local_logits, global_logits), targets) + penalty

    shares = (round(step / (_GRID_SIZE - 1), 2) for step in range(_GRID_SIZE))
    return min((EnsembleWeights(share, offset.tolist()) for share in shares), key=objective)


def is_worse_than_prior(loss: StudyLoss, outputs: Tensor, targets: Tensor) -> bool:
    """Return whether a model's loss is significantly higher than that of the best constant prediction.

    This detects swapped labels. ``outputs`` are the bias-corrected logits for the site's training samples, because a
    small validation set would reveal the problem only late.
    """
    frequencies = (torch.bincount(targets, minlength=outputs.shape[1]) * loss.class_weights).clamp(min=1e-9)
    prior = frequencies.log().expand_as(outputs)
    if loss(outputs, targets) <= loss(prior, targets):
        return False
    mean, error = loss.reduction(outputs, prior, targets)
    return mean > 2 * error


def fit_offset(loss: StudyLoss, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the per-class logit bias that minimizes a model's loss.

    For the plain cross entropy, it matches the predicted class frequencies to those of the targets. One pseudo-sample
    per class, with uniform logits, keeps the bias finite if a class is absent.

    The method is iterative scaling with backtracking. ``torch.optim`` would cost 75 MB to import.
    """
    logits, labels = (torch.cat(pair) for pair in zip((outputs, targets), loss.uniform_samples, strict=True))
    offset = torch.zeros(outputs.shape[1])
    lowest = loss(logits, labels)
    for _ in range(_OFFSET_ITERATIONS):
        gradient = loss.gradient(logits + offset, labels)
        upward, downward = (side.clamp(min=0).sum(0).clamp(min=1e-30) for side in (-gradient, gradient))
        step = (upward.log() - downward.log()).clamp(-10, 10) / 2
        value = loss(logits + offset + step, labels)
        while step.abs().max() >= _MIN_OFFSET_STEP:
            halved = loss(logits + offset + step / 2, labels)
            if value < min(lowest, halved):
                break
            step, value = step / 2, halved
        else:
            break
        offset, lowest = offset + step, value
    return offset - offset.mean()
