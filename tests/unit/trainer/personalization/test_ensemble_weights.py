"""The ensemble of a site's local model and the global model: mixing weight and class prior offset."""

from types import SimpleNamespace

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from appliance.trainer.personalization.ensemble_weights import combine_logits, fit_offset, fit_weights
from appliance.trainer.personalization.store import EnsembleWeights
from appliance.trainer.personalization.study_loss import StudyLoss


def _plain_loss(classes: int) -> StudyLoss:
    return StudyLoss(SimpleNamespace(classes=classes, loss=functional.cross_entropy))


def _logits_and_targets(count: int, seed: int, signal: float = 1.0) -> tuple[Tensor, Tensor]:
    """Return a model's logits and the targets for a binary task in which a third of the samples are positive."""
    random = torch.Generator().manual_seed(seed)
    targets = (torch.rand(count, generator=random) < 1 / 3).long()
    odds = signal * (2.0 * targets - 1.0) + torch.randn(count, generator=random) - 0.7
    return torch.stack([-odds, odds], dim=1), targets


def _loss(outputs: Tensor, targets: Tensor) -> float:
    return float(functional.cross_entropy(outputs, targets))


def test_ensemble_predicts_weighted_mean_of_probabilities() -> None:
    local_logits, global_logits = torch.tensor([[2.0, -1.0], [0.0, 0.0]]), torch.tensor([[-3.0, 1.0], [1.0, 5.0]])
    weights = EnsembleWeights(0.25, [0.5, -0.5])
    expected = 0.25 * local_logits.softmax(1) + 0.75 * (global_logits + torch.tensor([0.5, -0.5])).softmax(1)
    assert torch.allclose(combine_logits(weights, local_logits, global_logits).exp(), expected)
    for share, only in ((0.0, global_logits), (1.0, local_logits)):
        assert torch.allclose(
            combine_logits(EnsembleWeights(share, [0.0, 0.0]), local_logits, global_logits).exp(), only.softmax(1)
        )


@pytest.mark.parametrize("rows", [20, 60, 2000])
def test_inverted_global_model_barely_increases_ensemble_loss(rows: int) -> None:
    """Another site has flipped labels; even a small validation set detects that."""
    costs = []
    for seed in range(20):
        local_logits, targets = _logits_and_targets(rows, seed)
        weights = fit_weights(_plain_loss(2), local_logits, -3 * local_logits, targets, torch.zeros(2))
        new, truth = _logits_and_targets(5000, 100 + seed)
        costs.append(_loss(combine_logits(weights, new, -3 * new), truth) - _loss(new, truth))
    assert sum(costs) / len(costs) < 0.02


def test_ensemble_weight_stays_near_prior_with_few_samples() -> None:
    local_logits, targets = _logits_and_targets(4, 0)
    useless, many = torch.zeros(4, 2), _logits_and_targets(4000, 1)
    assert 0.2 <= fit_weights(_plain_loss(2), local_logits, useless, targets, torch.zeros(2)).share <= 0.6
    assert fit_weights(_plain_loss(2), many[0], torch.zeros(4000, 2), many[1], torch.zeros(2)).share > 0.9
    assert fit_weights(_plain_loss(2), torch.zeros(4000, 2), many[0], many[1], torch.zeros(2)).share < 0.1


def test_offset_matches_global_model_to_local_class_frequencies() -> None:
    outputs, targets = _logits_and_targets(3000, 2)
    is_kept = (targets == 0) | (torch.arange(3000) % 20 == 0)  # this site hardly ever sees the second class
    outputs, targets = outputs[is_kept], targets[is_kept]
    offset = fit_offset(_plain_loss(2), outputs, targets)
    predicted = (outputs + offset).softmax(1).mean(0)
    assert predicted[1] == pytest.approx(float(targets.float().mean()), abs=0.002)
    assert _loss(outputs + offset, targets) < _loss(outputs, targets) - 0.05


def test_offset_keeps_positive_probability_for_unseen_class() -> None:
    outputs = torch.randn(200, 3, generator=torch.Generator().manual_seed(0))
    offset = fit_offset(_plain_loss(3), outputs, torch.arange(200) % 2)
    assert offset.isfinite().all()
    assert 0 < (outputs + offset).softmax(1)[:, 2].mean() < 0.02
