"""``federate``, against the node's side of the site API."""

import contextlib
import copy
import random
import shutil

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from appliance.aggregation.model_description import read_description
from appliance.aggregation.script_metadata import SCRIPT_EPOCHS_KEY
from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Privacy
from appliance.site.mapped_file import DEFAULT_CHECKPOINTS
from p2pfl_node import federate
from tests.end_to_end.process.waiting import until
from tests.unit.site.one_site_study import OneSiteStudy, stepping

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory")]

SAMPLES = {"train_samples": 20, "val_samples": 20}


class KilledError(Exception):
    pass


class Script:
    """Uses momentum, a schedule, a gradient scaler, a moving average, BatchNorm and all random generators."""

    def __init__(self):
        torch.manual_seed(0)
        np.random.seed(0)
        random.seed(0)
        self.inputs = torch.randn(20, 4)
        self.model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, step_size=1, gamma=0.5)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=1)
        self.average = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.5))
        self.generator = torch.Generator().manual_seed(1)
        self.rates = {}

    def loop(self, epochs, **arguments):
        keep = [self.optimizer, self.scheduler, self.scaler, self.average, self.generator, None]
        return federate(self.model, self.evaluate, keep=keep, epochs=epochs, **SAMPLES, **arguments)

    def evaluate(self):
        noise = torch.rand(1) + np.random.rand() + random.random()
        return {"loss": self.model(self.inputs + noise).square().mean()}

    def train(self, epoch):
        self.rates[epoch] = self.scheduler.get_last_lr()[0]
        targets = torch.rand(20, 1, generator=self.generator) + np.random.rand() + random.random()
        self.optimizer.zero_grad()
        with torch.autocast("cpu"):
            loss = mse_loss(self.model(self.inputs), targets)
        self.scaler.scale(loss).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()
        self.average.update_parameters(self.model)

    def outcome(self):
        return self.model.state_dict(), self.average.state_dict(), self.scaler.get_scale()


def train_plainly(epochs):
    script = Script()
    for epoch in range(epochs):
        script.train(epoch)
    return script


def assert_same(one, other):
    torch.testing.assert_close(one.outcome(), other.outcome(), rtol=0, atol=0)


def test_script_without_a_site_trains_as_with_range_and_says_so(capsys, script_directory):
    script = Script()
    for epoch in script.loop(range(1, 4)):
        script.train(epoch)

    assert list(script.rates) == [1, 2, 3]
    assert_same(script, train_plainly(3))
    assert "alone" in capsys.readouterr().err.splitlines()[0]
    assert not list(script_directory.iterdir())


@pytest.mark.parametrize("rounds", [[1, 2, 3], [1, 1, 2, 2, 3]], ids=["once", "repeated"])
def test_study_of_one_site_equals_the_plain_loop_and_leaves_no_state(tmp_path, script_directory, caplog, rounds):
    script = Script()
    with OneSiteStudy(tmp_path, rounds, epochs=2).running() as study:
        for epoch in script.loop(6, **study.arguments):
            script.train(epoch)

    plain = train_plainly(6)
    assert script.rates == plain.rates
    assert_same(script, plain)
    assert read_metadata(study.models[0])[SCRIPT_EPOCHS_KEY] == "6"
    assert not list(script_directory.iterdir())
    assert not caplog.records


def test_script_that_is_killed_in_every_round_ends_like_the_plain_loop(tmp_path):
    with OneSiteStudy(tmp_path, [1, 2, 3], epochs=2).running() as study:
        for fatal_epoch in (1, 2, 5, None):
            script = Script()
            with contextlib.suppress(KilledError), contextlib.closing(script.loop(6, **study.arguments)) as loop:
                for epoch in loop:
                    script.train(epoch)
                    if epoch == fatal_epoch:
                        raise KilledError

    assert_same(script, train_plainly(6))


def test_pause_ends_the_round_after_its_current_epoch(tmp_path):
    script = Script()
    epochs = []
    with OneSiteStudy(tmp_path, [1, 1], epochs=3).running() as study:
        for epoch in script.loop(3, **study.arguments):
            script.train(epoch)
            if not epochs:
                paused = study.assignment
                study.node.cancel(paused, "pause")
                until(lambda paused=paused: paused.is_done, "the pause")
            epochs.append(epoch)

    assert epochs == [0, 0, 1, 2]
    assert_same(script, train_plainly(3))


def test_site_that_missed_rounds_gets_the_studys_epoch_and_schedule(tmp_path, notices):
    script = Script()
    with OneSiteStudy(tmp_path, [1, 4]).running() as study:
        for epoch in script.loop(4, **study.arguments):
            script.train(epoch)

    assert script.rates == {0: 0.1, 3: 0.0125}
    assert not notices


@pytest.mark.parametrize(("rounds", "expected"), [([1, 2, 3], set()), ([3, 4], {"nothing-kept"})])
def test_script_that_keeps_nothing_warns_if_it_starts_in_a_later_round(tmp_path, notices, rounds, expected):
    with OneSiteStudy(tmp_path, rounds).running() as study:
        model = nn.Linear(2, 2)
        list(stepping(model, federate(model, lambda: {"loss": 1.0}, **SAMPLES, **study.arguments)))

    assert notices == expected


@pytest.mark.parametrize(("asked", "expected", "warnings"), [(range(1, 11), [1, 2], {"epochs"}), (None, [0, 1], set())])
def test_study_sets_the_number_of_epochs_and_warns_of_another(tmp_path, notices, asked, expected, warnings):
    with OneSiteStudy(tmp_path, [1, 2]).running() as study:
        script = Script()
        epochs = list(stepping(script.model, script.loop(asked, **study.arguments)))

    assert epochs == expected
    assert notices == warnings


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Linear(2, 2).requires_grad_(False)
        self.head = torch.compile(nn.Linear(2, 1), backend="eager")
        self.register_buffer("codebook", torch.zeros(2))
        self.register_buffer("steps", torch.tensor(0))
        self.register_buffer("mask", torch.tensor(-torch.inf))


def test_tensors_get_their_roles_and_plain_names_without_a_declaration(tmp_path):
    model = torch.compile(nn.DataParallel(Mixed()), backend="eager")
    with OneSiteStudy(tmp_path, [1]).running() as study:
        for _ in federate(model, lambda: {"loss": 1}, **SAMPLES, **study.arguments):
            model.module.head.bias.data.fill_(7)

    description = read_description(study.models[0])
    roles = {tensor.name: tensor.role for tensor in description.tensors}
    assert roles == {"codebook": "statistic", "steps": "counter", "head.weight": "parameter", "head.bias": "parameter"}
    assert description.frozen
    assert study.final["head.bias"] == 7


def test_training_a_frozen_tensor_is_an_error(tmp_path):
    model = Mixed()

    def train():
        with OneSiteStudy(tmp_path, [1]).running() as study:
            for _ in federate(model, lambda: {"loss": 1}, **SAMPLES, **study.arguments):
                model.backbone.bias.data += 1

    with pytest.raises(OperatorError, match=r"backbone\.bias"):
        train()


def test_state_of_a_diverged_round_is_not_kept(tmp_path, script_directory):
    script = Script()
    script.scaler = torch.amp.GradScaler("cpu", enabled=False)  # it would skip the step

    def train():
        with OneSiteStudy(tmp_path, [1, 2]).running() as study:
            for epoch in script.loop(2, **study.arguments):
                if epoch == 1:
                    script.inputs[0] = torch.nan
                script.train(epoch)

    with pytest.raises(OperatorError):
        train()
    assert [path.name for path in script_directory.rglob("round-*")] == ["round-1"]


def test_study_with_a_privacy_budget_is_refused(tmp_path):
    study = OneSiteStudy(tmp_path, [1], privacy=Privacy("sealed", epsilon=1.0))
    with pytest.raises(OperatorError, match="epsilon"), study.running():
        next(Script().loop(1, **study.arguments))


def test_site_without_the_name_of_a_study_is_refused(monkeypatch):
    monkeypatch.setenv("P2PFL_SITE", "site.sock")
    with pytest.raises(OperatorError, match="P2PFL_STUDY"):
        Script().loop(1)


@pytest.mark.parametrize("result", [None, 0.9, (0.4, 0.9), {}])
def test_evaluate_must_name_its_metrics(result):
    with pytest.raises(OperatorError, match="evaluate"):
        list(federate(nn.Linear(1, 1), lambda: result, **SAMPLES))


def join_with(study, first, model, keep=()):
    """Let ``first`` be the initial model of a study that ``model`` then trains."""
    next(federate(first, lambda: {"loss": 1}, **SAMPLES, **study.arguments))
    shutil.rmtree(DEFAULT_CHECKPOINTS)
    return federate(model, lambda: {"loss": 1}, keep=keep, **SAMPLES, **study.arguments)


def test_loss_keeps_its_buffers_at_the_site(tmp_path, notices):
    def build(value):
        return nn.ModuleDict({"norm": nn.BatchNorm1d(2), "loss": nn.CrossEntropyLoss(torch.full((2,), value))})

    model = build(2.0)
    with OneSiteStudy(tmp_path, [1, 2]).running() as study:
        for _ in join_with(study, build(1.0), model):
            model.norm(torch.rand(3, 2))

    assert model.loss.weight.tolist() == [2, 2]
    assert not any(b"loss.weight" in content for content in study.models.values())
    assert not notices


def test_kept_copies_of_the_model_begin_with_the_global_model(tmp_path):
    first, model, other = nn.Linear(2, 2), nn.Linear(2, 2), nn.Linear(2, 2)
    copied, average = copy.deepcopy(model), AveragedModel(model)
    with OneSiteStudy(tmp_path, [1, 1, 2]).running() as study:
        for _ in join_with(study, first, model, keep=[copied, average, other]):
            model.weight.data += 1

    assert copied.weight.equal(first.weight)
    assert average.module.weight.equal(first.weight)
    assert not other.weight.equal(first.weight)
