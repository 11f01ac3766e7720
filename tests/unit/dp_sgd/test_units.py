"""All samples of a unit are clipped together, and a site whose units fail is noticed."""

import numpy as np
import pytest
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.dp_sgd.clipping import SampleClipper
from appliance.dp_sgd.noise_alone import FailedUnits, NoiseAloneError
from appliance.dp_sgd.secure_random import SecureRandom
from appliance.tensors.module_snapshot import ModuleSnapshot

SAMPLE = (torch.tensor([[3.0, 4.0]]), torch.ones(1))


def clipper_of(model):
    return SampleClipper(model, lambda inputs, _: model(inputs).sum(), ModuleSnapshot(model), batch_size=64)


@pytest.mark.parametrize(
    ("copies", "weight", "norm"),
    [(1, 1.0, 0.99), (9, 1.0, 0.99), (1, 0.25, 0.2475), (2, 0.25, 0.495), (9, 0.25, 0.99)],
)
def test_samples_have_one_weight_until_their_unit_reaches_the_bound(copies, weight, norm):
    clipper = clipper_of(nn.Linear(2, 1, bias=False))
    (total,), losses = clipper.clip_and_sum_units([[None, *[SAMPLE] * copies], [], [None]], weight=weight)
    assert total.flatten().tolist() == pytest.approx([0.6 * norm, 0.8 * norm])
    assert len(losses) == 1


def test_trainable_parameters_on_two_devices_are_refused():
    with pytest.raises(OperatorError, match="cpu, meta"):
        clipper_of(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1, device="meta")))


def is_noticed(failed, *, steps, batch_size, noise, seed):
    counter = FailedUnits(batch_size=batch_size, noise=noise, rng=SecureRandom(np.random.default_rng(seed).bytes))
    for _ in range(steps):
        counter.add_step(failed)
    try:
        counter.check()
    except NoiseAloneError:
        return True
    return False


@pytest.mark.parametrize(("steps", "batch_size", "noise"), [(1, 3, 20.0), (1, 64, 6.0), (15, 64, 2.0)])
def test_site_with_few_failures_raises_no_alarm(steps, batch_size, noise):
    plan = {"steps": steps, "batch_size": batch_size, "noise": noise}
    assert not any(is_noticed(batch_size // 10, **plan, seed=seed) for seed in range(200))


@pytest.mark.parametrize(("steps", "noise"), [(1, 6.0), (15, 2.0)])
def test_site_whose_units_all_fail_is_noticed(steps, noise):
    assert all(is_noticed(64, steps=steps, batch_size=64, noise=noise, seed=seed) for seed in range(200))


def test_one_failure_does_not_decide_the_alarm():
    assert {is_noticed(32, steps=1, batch_size=64, noise=3.0, seed=seed) for seed in range(50)} == {True, False}
