"""FedProx, checked against the paper's loss as differentiated by autograd."""

import threading
from pathlib import Path

import numpy as np
import torch

from appliance.aggregation.serialization import parse
from appliance.protocol.settings import Data, TaskSettings, Training
from appliance.trainer.loading import task_loader
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.optimizers import ProximalTerm


def test_proximal_gradient_matches_loss_from_paper() -> None:
    """Li et al. 2020, Algorithm 2: h(w) = F(w) + mu / 2 * ||w - w_t||^2."""
    torch.manual_seed(0)
    weights = [torch.randn(*shape, dtype=torch.float64, requires_grad=True) for shape in ((7, 5), (5,))]
    proximal = ProximalTerm(weights, 0.3)
    base = [weight.detach().clone() for weight in weights]
    with torch.no_grad():
        for weight in weights:
            weight.add_(torch.randn_like(weight))

    def loss() -> torch.Tensor:
        return torch.stack([(weight**3).sum() for weight in weights]).sum()

    squared_distance = torch.stack(
        [((weight - start) ** 2).sum() for weight, start in zip(weights, base, strict=True)]
    ).sum()
    expected = torch.autograd.grad(loss() + 0.3 / 2 * squared_distance, weights)
    actual = proximal.add_to(torch.autograd.grad(loss(), weights))
    for one, other in zip(actual, expected, strict=True):
        assert one is not None
        assert torch.allclose(one, other, rtol=1e-12)


def test_proximal_term_limits_drift_and_zero_has_no_effect() -> None:
    task = task_loader.load(TaskSettings(), Data(shards=5), Path("unused"))
    base = Trainer(Training(), task).initial_model()

    def drift(settings: Training) -> tuple[float, bytes]:
        trainer = Trainer(settings, task)
        result = trainer.train(base, round=1, stop=threading.Event())
        assert result is not None
        before, after = parse(base, trainer.layout), parse(result.weights, trainer.layout)
        return float(np.sqrt(sum(((after[name] - before[name]) ** 2).sum() for name in before))), result.weights

    plain_drift, weights = drift(Training(epochs=3))
    assert drift(Training(epochs=3, proximal=0.0))[1] == weights
    assert drift(Training(epochs=3, proximal=1.0))[0] < 0.7 * plain_drift
