"""The gradients that a loop keeps between rounds."""

import contextlib

import pytest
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


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the compiler imports deprecated parts of PyTorch
def test_compiled_step_is_compiled_once_for_all_rounds(request):
    request.addfinalizer(torch.compiler.reset)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters())
    pending = PendingGradients(list(model.parameters()))
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph

    step = torch.compile(optimizer.step, backend=backend)
    for _ in range(3):
        with pending.watching():
            optimizer.zero_grad()
            model(torch.ones(2)).sum().backward()
            step()
        assert pending.state_dict() == {}
    assert len(graphs) == 1
