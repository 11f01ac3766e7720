"""The gradients that a loop keeps between rounds."""

import contextlib

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from appliance.site.pytorch.optimizer_state import PendingGradients


def test_abandoned_loop_may_be_closed_during_a_step_of_another():
    parameter = torch.nn.Parameter(torch.ones(1))
    parameter.grad = torch.ones(1)
    gradients = PendingGradients([parameter])

    abandoned = contextlib.ExitStack()
    with register_optimizer_step_post_hook(lambda *_: abandoned.close()):  # as the garbage collector may
        abandoned.enter_context(PendingGradients([]).watching())
        with gradients.watching():
            torch.optim.SGD([parameter], lr=0.1).step()

    assert gradients.state_dict() == {}
