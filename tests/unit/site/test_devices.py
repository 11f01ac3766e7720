"""What a script without a GPU tells its node about its device, and what ``trainer.device = "cuda"`` does to it."""

import numpy as np
import pytest
import torch
from torch import nn

from appliance.common.errors import ENVIRONMENT_FAILED, OperatorError
from appliance.site import devices
from appliance.site.devices import DEVICE_VARIABLE
from p2pfl_node import Site, federate
from tests.unit.site.one_site_study import OneSiteStudy

pytestmark = pytest.mark.usefixtures("script_directory")


def step(model, optimizer):
    model(torch.ones(1)).sum().backward()
    optimizer.step()


def work(study):
    with Site(study.node.socket) as site:
        for each in site.work("s", initial={"w": np.zeros(1, "float32")}, until_finished=True):
            yield each
            each.submit({"w": each.weights["w"] + 1}, samples=20)


def test_status_names_the_device_and_the_peak_memory_from_the_first_step(tmp_path):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with OneSiteStudy(tmp_path, [1]).running() as study:
        for _ in federate(model, train_samples=20, **study.arguments):
            step(model, optimizer)
            device = study.node.queue.device
    assert device.startswith("cpu")
    assert device.endswith(("MB", "GB"))


def test_required_gpu_that_does_not_exist_fails_before_any_training(tmp_path, monkeypatch):
    monkeypatch.setenv(DEVICE_VARIABLE, "cuda")
    with pytest.raises(OperatorError), OneSiteStudy(tmp_path, [1]).running() as study:
        next(federate(nn.Linear(1, 1), train_samples=20, **study.arguments))

    with pytest.raises(OperatorError) as failure:
        study.assignment.wait()
    assert failure.value.kind == ENVIRONMENT_FAILED
    assert failure.value.remedy
    assert not study.models


def test_required_gpu_fails_a_loop_of_site_work_at_its_first_step(tmp_path, monkeypatch):
    monkeypatch.setenv(DEVICE_VARIABLE, "cuda")
    model = nn.Linear(1, 1)

    def train(study):
        for each in work(study):
            if each.epochs:
                step(model, torch.optim.SGD(model.parameters()))

    with pytest.raises(OperatorError) as failure, OneSiteStudy(tmp_path, [1]).running() as study:
        train(study)
    assert failure.value.kind == ENVIRONMENT_FAILED


def test_optimizer_with_the_id_of_a_freed_one_is_checked_at_its_first_step(monkeypatch):
    monkeypatch.setenv(DEVICE_VARIABLE, "cuda")
    monkeypatch.setattr(devices, "_count_gpus", lambda: 1)
    monkeypatch.setattr(devices, "id", lambda each: 0 if isinstance(each, torch.optim.SGD) else id(each), raising=False)
    model = nn.Linear(1, 1)
    watch = devices.DeviceWatch()
    watch.follow(model)

    watch.on_step(torch.optim.SGD(nn.Linear(1, 1).parameters()))
    with pytest.raises(OperatorError):
        watch.on_step(torch.optim.SGD(model.parameters()))


def test_required_gpu_leaves_other_libraries_alone(tmp_path, monkeypatch):
    monkeypatch.setenv(DEVICE_VARIABLE, "cuda")
    with OneSiteStudy(tmp_path, [1]).running() as study:
        list(work(study))
    assert study.final["w"] == 1
