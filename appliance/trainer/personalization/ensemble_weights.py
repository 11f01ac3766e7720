"""Fits and applies the weights of the ensemble of the local and the global model."""

import math

import torch
from msgspec import Struct
from torch import Tensor
from torch.nn import functional

_SHARES = 21
"""The number of candidate weights, evenly spaced over [0, 1]."""
_USUAL = 0.25
"""The local model's weight unless the validation set favours another."""
_PULL = 4.0
"""Coefficient of the squared distance from the prior weight, which is added to the summed validation loss. The prior
dominates with few samples, and the data with many."""
_STEPS = 50


class EnsembleWeights(Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters that combine the logits of both models into one prediction.

    Attributes:
        share: the ensemble weight of the local model's probabilities, in [0, 1].
        offset: a per-class bias for the global model's logits, which corrects for label shift: it matches the predicted
            class frequencies to this site's.
    """

    share: float
    offset: list[float]

    def answer(self, alone: Tensor, common: Tensor) -> Tensor:
        """Return the ensemble's log-probabilities [samples, classes], given the logits of both models.

        Averages probabilities, not log-probabilities. Otherwise a model that has never seen a class, and assigns it
        almost zero probability, would override the other model.
        """
        share = torch.tensor([self.share, 1.0 - self.share], device=alone.device).log()
        moved = common + torch.tensor(self.offset, device=common.device)
        return torch.logaddexp(share[0] + alone.log_softmax(1), share[1] + moved.log_softmax(1))


def fitted(alone: Tensor, common: Tensor, targets: Tensor, offset: Tensor) -> EnsembleWeights:
    """Return the weights that minimize the regularized loss, given both models' logits on validation samples."""
    shares = torch.linspace(0, 1, _SHARES)
    each = [functional.cross_entropy(outputs, targets, reduction="none") for outputs in (alone, common + offset)]
    own, shared = (-loss[:, None] for loss in each)
    losses = -torch.logaddexp(own + shares.log(), shared + (1 - shares).log()).sum(0)
    best = int((losses + _PULL * (shares - _USUAL) ** 2).argmin())
    return EnsembleWeights(round(float(shares[best]), 2), offset.tolist())


def misleads(outputs: Tensor, targets: Tensor) -> bool:
    """Return whether a model's loss is significantly higher than that of predicting the class frequencies.

    Takes the bias-corrected logits for all of the site's samples. This detects swapped labels, which a small validation
    set alone would reveal only late.
    """
    shares = (torch.bincount(targets, minlength=outputs.shape[1]) / len(targets)).clamp(min=1e-9)
    more = functional.cross_entropy(outputs, targets, reduction="none") + shares.log()[targets]
    mean, error = float(more.mean()), float(more.std()) / math.sqrt(len(more))
    return mean > 2 * error


def offset_of(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the per-class logit bias that matches a model's predicted class frequencies to those of the targets.

    One pseudo-sample per class, with uniform logits, keeps the bias finite if a class is absent.
    """
    classes = outputs.shape[1]
    rows = torch.cat([outputs, torch.zeros(classes, classes)])
    wanted = torch.bincount(targets, minlength=classes) + 1.0
    offset = torch.zeros(classes)
    for _ in range(_STEPS):
        offset += torch.log(wanted / (rows + offset).softmax(1).sum(0).clamp(min=1e-30))
    return offset - offset.mean()
