"""``trainer.device = "cuda"`` for scripts at a site that has a GPU, and the device that they name."""

import functools

import pytest
import torch
from torch import nn

from appliance.common.errors import ENVIRONMENT_FAILED, OperatorError
from appliance.site import order_source
from appliance.site.devices import DEVICE_VARIABLE
from p2pfl_node import federate
from tests.gpu.simulated_gpu import DEVICE, State
from tests.unit.site.one_site_study import OneSiteStudy


@pytest.fixture(autouse=True)
def _new_process(monkeypatch, tmp_path):
    monkeypatch.setenv(DEVICE_VARIABLE, "cuda")
    monkeypatch.setattr(State, "peak_bytes", 0)
    monkeypatch.setattr(order_source, "POLL_TIMEOUT_S", 0.01)
    monkeypatch.chdir(tmp_path)


def train(model, device=DEVICE):
    optimizer = torch.optim.SGD(model.parameters(), foreach=False)
    optimizer.zero_grad()
    model(torch.ones(250, 4).to(device)).sum().backward()
    optimizer.step()


def move_in_the_loop(model):
    train(model.to(DEVICE))


def move_there_and_back(model):
    train(model.to(DEVICE))
    model.cpu()


def offload(model):
    """The parameters and the optimizer stay on the CPU."""
    inputs = torch.ones(250, 4).to(DEVICE)
    model.weight.grad = (inputs * model.weight.detach().to(DEVICE)).sum(dim=0, keepdim=True).cpu()
    torch.optim.SGD(model.parameters()).step()


def fit_another_model_on_the_cpu_first(model):
    train(nn.Linear(4, 1), "cpu")
    train(model.to(DEVICE))


def update_by_hand_on_the_cpu(model):
    model.weight.data += 1


def run(folder, body, devices):
    model = nn.Linear(4, 1)
    with OneSiteStudy(folder, [1, 2]).running() as study:
        for _ in federate(model, train_samples=20, **study.arguments):
            body(model)
            devices.append(study.node.queue.device)


@pytest.mark.parametrize("body", [move_in_the_loop, move_there_and_back, offload, fit_another_model_on_the_cpu_first])
def test_script_that_uses_the_gpu_names_it_with_its_peak_memory(tmp_path, body):
    devices = []
    run(tmp_path, body, devices)
    assert devices == ["gpu:0 (simulated), peak memory 4.0 kB"] * 2


@pytest.mark.parametrize(
    ("body", "finished_bodies"), [(functools.partial(train, device="cpu"), 0), (update_by_hand_on_the_cpu, 1)]
)
def test_script_on_the_cpu_fails_at_its_first_step_or_else_before_it_submits(tmp_path, body, finished_bodies):
    devices = []
    with pytest.raises(OperatorError) as failure:
        run(tmp_path, body, devices)
    assert (failure.value.kind, len(devices)) == (ENVIRONMENT_FAILED, finished_bodies)
