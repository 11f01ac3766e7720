"""A network under ``torch.compile`` gets the gradients of the uncompiled one."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from appliance.tensors.backward_pass import compute_gradients

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_compiled_network_trains_with_a_shorter_last_batch(has_checkpoint):
    torch.compiler.reset()
    plain, head = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.ReLU(), nn.Linear(8, 4)), nn.Linear(4, 1)
    compiled = torch.compile(copy.deepcopy(plain), backend="aot_eager")
    for batch in torch.randn(13, 4).split(10):
        features = compiled(batch)
        loss = (checkpoint(head, features, use_reentrant=True) if has_checkpoint else head(features)).sum()
        expected = torch.autograd.grad(head(plain(batch)).sum(), [*plain.parameters(), head.weight])
        torch.testing.assert_close(compute_gradients(loss, [*compiled.parameters(), head.weight]), expected)
