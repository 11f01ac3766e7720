"""DP-SGD: an empirical audit with a canary sample, per-sample clipping, and secure randomness."""

import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from scipy.stats import beta
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.dp_sgd.clipping import MAX_GRAD_NORM
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.trainer.privacy.accounting import PrivacyPlan
from appliance.trainer.privacy.dp_sgd import DpSgdLoop, PerSampleClipper
from appliance.trainer.training.shared_tensors import Network
from tests.unit.trainer.privacy.points import TRAINING, Points, account, points, trainer

pytestmark = pytest.mark.slow

TRIALS = 400
NOISE_OF_EPSILON_1 = 3.73
"""The noise multiplier for one full-batch step with delta 1e-5."""


def canary_displacements(features: Tensor, noise: float) -> list[float]:
    """Return, for each trial, how far one step moves the weights of the feature that only the canary has."""
    torch.set_num_threads(1)  # as a trainer does
    layer = nn.Linear(4, 2)
    nn.init.zeros_(layer.weight)
    task = Points(features, layer)
    network = Network(task, 0)
    base = network.to_bytes()
    fake_account: Any = SimpleNamespace(
        plan=PrivacyPlan(1e-5, 1.0, len(features), 10, 1, 1, 1.0, noise), rng=SecureRandom()
    )
    loop = DpSgdLoop(task, network, TRAINING, 1, fake_account)
    displacements = []
    for _ in range(TRIALS):
        network.load(base)
        list(loop.run())
        canary_weights = network.shared_tensors()["weight"][:, -1]
        displacements.append(float(canary_weights[1] - canary_weights[0]))
    return displacements


def epsilon_lower_bound(without_canary: list[float], with_canary: list[float], delta: float = 1e-5) -> float:
    """Return a lower bound on epsilon, at 99.9% confidence, from how well the two sets of trials can be distinguished.

    The threshold is selected on the first half of the trials and evaluated on the second (Jagielski et al. 2020).
    """
    half = TRIALS // 2
    candidates = np.linspace(min(without_canary), max(with_canary), 50)
    gap = [
        np.mean(np.array(with_canary[:half]) > limit) - np.mean(np.array(without_canary[:half]) > limit)
        for limit in candidates
    ]
    limit = candidates[int(np.argmax(gap))]
    hits, alarms = (int(np.sum(np.array(each[half:]) > limit)) for each in (with_canary, without_canary))
    min_tpr = beta.ppf(0.0005, hits, half - hits + 1) if hits else 0.0
    max_fpr = beta.ppf(0.9995, alarms + 1, half - alarms) if alarms < half else 1.0
    return max(0.0, math.log(max(min_tpr - delta, 1e-9) / max_fpr))


def audit(noise: float) -> float:
    others = points(rows=9)
    others[:, -1] = 0
    canary = torch.tensor([[1.0, 0.0, 0.0, 1000.0]])  # the worst case: its gradient is clipped to the full norm
    return epsilon_lower_bound(
        canary_displacements(others, noise), canary_displacements(torch.cat([others, canary]), noise)
    )


def test_canary_audit_stays_below_claimed_epsilon() -> None:
    assert audit(NOISE_OF_EPSILON_1) <= 1.0


def test_canary_audit_detects_missing_noise() -> None:
    assert audit(noise=0.0) > 3.0


class ReusedLayer(nn.Module):
    """Uses one layer twice and another not at all, so a product of norms would be wrong."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.outer, self.unused = nn.Linear(4, 4), nn.Linear(4, 2), nn.Linear(4, 2)

    def forward(self, rows: Tensor) -> Tensor:
        outputs: Tensor = self.outer(self.inner(self.inner(rows).tanh()))
        return outputs


class Mixing(nn.Linear):
    """Each sample's output depends on the rest of its batch."""

    def forward(self, rows: Tensor) -> Tensor:
        return super().forward(rows - rows.mean(0))


class Sequences(nn.Module):
    """A recurrent network, whose per-sample gradients can't be vectorized."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.outer = nn.GRU(1, 3, batch_first=True), nn.Linear(3, 2)

    def forward(self, rows: Tensor) -> Tensor:
        outputs: Tensor = self.outer(self.inner(rows.unsqueeze(2))[0][:, -1])
        return outputs


@pytest.mark.parametrize(
    "module",
    [nn.Sequential(nn.Linear(4, 8), nn.ReLU(inplace=True), nn.Linear(8, 2)), ReusedLayer(), Mixing(4, 2), Sequences()],
)
def test_clipper_matches_naive_per_sample_clipping(module: nn.Module) -> None:
    features = points(12) * torch.logspace(-2, 3, 12).unsqueeze(1)
    task = Points(features, module)
    clipper = PerSampleClipper(task, Network(task, 0))
    total, losses = clipper.clip_and_sum(features, task.training.targets)  # type: ignore[attr-defined]
    expected = [torch.zeros_like(parameter) for parameter in module.parameters()]
    for row, target in zip(features, task.training.targets, strict=True):  # type: ignore[attr-defined]
        loss = nn.functional.cross_entropy(module(row.unsqueeze(0)), target.unsqueeze(0))
        gradients = torch.autograd.grad(loss, [*module.parameters()], allow_unused=True)
        norm = math.sqrt(sum(float(gradient.square().sum()) for gradient in gradients if gradient is not None))
        for part, gradient in zip(expected, gradients, strict=True):
            if gradient is not None:
                part.add_(gradient * (MAX_GRAD_NORM / max(norm, MAX_GRAD_NORM)))
    for part, actual in zip(expected, total, strict=True):
        torch.testing.assert_close(actual, part, rtol=1e-3, atol=1e-5)
    assert losses.shape == (12,)


@pytest.mark.parametrize("label", [7.0, -1.0, 0.5, math.nan])
def test_default_loss_is_vectorized_and_omits_a_bad_label(label: float, monkeypatch: pytest.MonkeyPatch) -> None:
    features = points(30)
    task = Points(features)
    network = Network(task, 0)
    targets = (features[:, 0] > 0).float()
    targets[0] = label
    expected, _ = PerSampleClipper(task, network).clip_and_sum(features[1:], targets[1:])

    clipper = PerSampleClipper(task, network, batch_size=30)
    add_alone = mock.Mock(wraps=clipper._add_sample)
    monkeypatch.setattr(clipper, "_add_sample", add_alone)
    totals, losses = clipper.clip_and_sum(features, targets)
    assert (len(losses), add_alone.call_count) == (29, 1)
    torch.testing.assert_close(totals, expected)


def test_sample_with_non_finite_gradient_is_ignored() -> None:
    features = points(5)
    whole, _ = PerSampleClipper(task := Points(features), Network(task, 0)).clip_and_sum(
        *next(task.training.batches([torch.arange(4)]))
    )
    features[4] = torch.inf
    with_infinite, _ = PerSampleClipper(task, Network(task, 0)).clip_and_sum(
        *next(task.training.batches([torch.arange(5)]))
    )
    for one, other in zip(whole, with_infinite, strict=True):
        torch.testing.assert_close(one, other)


def test_secure_random_has_expected_distributions() -> None:
    rng = SecureRandom()
    batches = [rng.poisson_sample(1000, 0.02) for _ in range(1000)]
    assert all((np.diff(indices) > 0).all() for indices in batches)
    counts = np.bincount(np.concatenate(batches), minlength=1000)
    assert len(counts) == 1000
    assert counts.mean() == pytest.approx(20, abs=0.9), "six standard deviations"
    assert counts.var() == pytest.approx(19.6, rel=0.3)
    assert rng.poisson_sample(5, 1.0).tolist() == [0, 1, 2, 3, 4]
    numbers = rng.normal(100_001)
    assert abs(numbers.mean()) < 0.02
    assert numbers.std() == pytest.approx(1, abs=0.02)


class CustomLoop(Points):
    def fit(self, *_: Any) -> None:
        """As ``Task.fit``."""


def test_dp_rejects_unbounded_rounds_custom_loop_and_batchnorm(tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"rounds\.last: is missing"):
        account(tmp_path, last=None)
    with pytest.raises(OperatorError, match="custom training loop"):
        account(tmp_path, CustomLoop(points()))
    with pytest.raises(OperatorError, match=r"BatchNorm \(1\)"):
        trainer(tmp_path, Points(points(), nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2))))
