"""How a site answers with two models: the common one and its own."""

import math

import torch
from msgspec import Struct
from torch import Tensor
from torch.nn import functional

_SHARES = 21
"""How many shares are tried, from 0 to 1."""
_USUAL = 0.25
"""The own model's share, unless the held-out rows show that another one is better."""
_PULL = 4.0
"""Times a share's squared distance from the usual one, this is added to the loss on the held-out rows: a few rows
hardly change the share, and many rows do."""
_STEPS = 50


class EnsembleWeights(Struct, frozen=True, forbid_unknown_fields=True):
    """How to combine both models' logits into one answer.

    Attributes:
        share: the weight of the own model's probabilities in the answer, 0 to 1.
        offset: is added to the common model's logits, one number for each class, so that this model expects each class
            as often as this site has it.
    """

    share: float
    offset: list[float]

    def answer(self, alone: Tensor, common: Tensor) -> Tensor:
        """Return the logarithms of the answer's probabilities, [rows, classes], from both models' logits.

        Probabilities are averaged, not their logarithms: otherwise a model that has never seen a class, and gives it
        almost no probability, would outvote the other model.
        """
        share = torch.tensor([self.share, 1.0 - self.share], device=alone.device).log()
        moved = common + torch.tensor(self.offset, device=common.device)
        return torch.logaddexp(share[0] + alone.log_softmax(1), share[1] + moved.log_softmax(1))


def fitted(alone: Tensor, common: Tensor, targets: Tensor, offset: Tensor) -> EnsembleWeights:
    """Return the ``EnsembleWeights`` with the least loss, from both models' logits on held-out rows."""
    shares = torch.linspace(0, 1, _SHARES)
    each = [functional.cross_entropy(outputs, targets, reduction="none") for outputs in (alone, common + offset)]
    own, shared = (-loss[:, None] for loss in each)
    losses = -torch.logaddexp(own + shares.log(), shared + (1 - shares).log()).sum(0)
    best = int((losses + _PULL * (shares - _USUAL) ** 2).argmin())
    return EnsembleWeights(round(float(shares[best]), 2), offset.tolist())


def misleads(outputs: Tensor, targets: Tensor) -> bool:
    """Tell whether a model is worse than the mere class frequencies, from its shifted logits on all rows of a site.

    A site's labels may be swapped. A few held-out rows alone would show that late.
    """
    shares = (torch.bincount(targets, minlength=outputs.shape[1]) / len(targets)).clamp(min=1e-9)
    more = functional.cross_entropy(outputs, targets, reduction="none") + shares.log()[targets]
    mean, error = float(more.mean()), float(more.std()) / math.sqrt(len(more))
    return mean > 2 * error


def offset_of(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the offset with which a model expects each class as often as the targets have it, from its logits on them.

    One imaginary row of each class, with equal logits, keeps the offset finite if a class is missing.
    """
    classes = outputs.shape[1]
    rows = torch.cat([outputs, torch.zeros(classes, classes)])
    wanted = torch.bincount(targets, minlength=classes) + 1.0
    offset = torch.zeros(classes)
    for _ in range(_STEPS):
        offset += torch.log(wanted / (rows + offset).softmax(1).sum(0).clamp(min=1e-30))
    return offset - offset.mean()
