"""A large frozen weight is copied only if a sample writes to it, and each such write is undone."""

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from appliance.tensors.module_snapshot import ModuleSnapshot


def frozen_layer():
    return nn.Linear(100, 100).requires_grad_(requires_grad=False)


@pytest.mark.parametrize(
    "write",
    [
        lambda weight, _: weight.data.add_(1),
        lambda weight, _: weight.numpy().fill(1),
        lambda weight, _: np.from_dlpack(weight).fill(1),
        lambda weight, _: weight[3].zero_(),
        lambda weight, _: setattr(weight, "data", weight + 1),
        lambda _, earlier: earlier[3].__imul__(2),
    ],
    ids=["data", "numpy", "dlpack", "view", "replaced", "earlier view"],
)
@pytest.mark.parametrize("make_view", [Tensor.detach, Tensor.numpy, np.from_dlpack])
def test_write_to_a_frozen_weight_is_undone(write, make_view):
    layer = frozen_layer()
    before = layer.weight.clone()
    earlier_view = make_view(layer.weight)
    snapshot = ModuleSnapshot(layer)
    for _ in range(2):
        write(layer.weight, earlier_view)
        ModuleSnapshot(layer)
        snapshot.restore()
        assert layer.weight.equal(before)


def test_frozen_weight_that_is_only_read_is_not_copied():
    layer = frozen_layer()
    snapshot = ModuleSnapshot(layer)
    layer(torch.ones(100))
    snapshot.restore()
    assert torch._C._is_cow_tensor(layer.weight)


def test_frozen_parameter_stays_tied_to_a_trainable_one():
    model = nn.Linear(100, 100)
    model.tied = nn.Parameter(model.weight.detach(), requires_grad=False)
    ModuleSnapshot(model).restore()
    nn.init.ones_(model.weight)
    assert model.tied.equal(model.weight)
