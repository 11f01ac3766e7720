"""Fits and applies the weights of the ensemble of the local and the global model."""

import math

import torch
from msgspec import Struct
from torch import Tensor
from torch.nn import functional

_GRID_SIZE = 21
"""The number of candidate weights, evenly spaced over [0, 1]."""
_PRIOR_WEIGHT = 0.25
"""The local model's weight unless the validation set favours another."""
_PRIOR_STRENGTH = 4.0
"""Coefficient of the squared distance from the prior weight, which is added to the summed validation loss. The prior
dominates with few samples, and the data with many."""
_OFFSET_ITERATIONS = 50


class EnsembleWeights(Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters that combine the logits of both models into one prediction.

    Attributes:
        share: the ensemble weight of the local model's probabilities, in [0, 1].
        offset: a per-class bias for the global model's logits, which corrects for label shift: it matches the predicted
            class frequencies to this site's.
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


def fit_weights(local_logits: Tensor, global_logits: Tensor, targets: Tensor, offset: Tensor) -> EnsembleWeights:
    """Return the weights that minimize the regularized loss, given both models' logits on validation samples."""
    candidates = torch.linspace(0, 1, _GRID_SIZE)
    model_losses = [
        functional.cross_entropy(outputs, targets, reduction="none")
        for outputs in (local_logits, global_logits + offset)
    ]
    local_log_probs, global_log_probs = (-loss[:, None] for loss in model_losses)
    losses = -torch.logaddexp(local_log_probs + candidates.log(), global_log_probs + (1 - candidates).log()).sum(0)
    best = int((losses + _PRIOR_STRENGTH * (candidates - _PRIOR_WEIGHT) ** 2).argmin())
    return EnsembleWeights(round(float(candidates[best]), 2), offset.tolist())


def is_worse_than_prior(outputs: Tensor, targets: Tensor) -> bool:
    """Return whether a model's loss is significantly higher than that of always predicting the class frequencies.

    This detects swapped labels. ``outputs`` are the bias-corrected logits for the site's training and validation
    samples together, because a small validation set alone would reveal the problem only late.
    """
    frequencies = (torch.bincount(targets, minlength=outputs.shape[1]) / len(targets)).clamp(min=1e-9)
    excess_loss = functional.cross_entropy(outputs, targets, reduction="none") + frequencies.log()[targets]
    mean, error = float(excess_loss.mean()), float(excess_loss.std()) / math.sqrt(len(excess_loss))
    return mean > 2 * error


def fit_offset(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the per-class logit bias that matches a model's predicted class frequencies to those of the targets.

    One pseudo-sample per class, with uniform logits, keeps the bias finite if a class is absent.
    """
    num_classes = outputs.shape[1]
    logits = torch.cat([outputs, torch.zeros(num_classes, num_classes)])
    class_counts = torch.bincount(targets, minlength=num_classes) + 1.0
    offset = torch.zeros(num_classes)
    for _ in range(_OFFSET_ITERATIONS):
        offset += torch.log(class_counts / (logits + offset).softmax(1).sum(0).clamp(min=1e-30))
    return offset - offset.mean()
