"""Which rounds of a script count as training, and what follows one that does not."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

from appliance.common.errors import NoStepError, OperatorError
from appliance.site.pytorch import step_watch
from appliance.site.pytorch.gradient_scalers import GradientScalers
from appliance.site.pytorch.optimizer_state import PendingGradients
from p2pfl_node import federate
from tests.unit.site.one_site_study import OneSiteStudy, RepeatingStudy

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory")]


class Script:
    """Has BatchNorm, whose statistics change in each forward pass."""

    def __init__(self, optimizer=torch.optim.SGD, dtype=torch.float32, scale=4.0, **options):
        torch.manual_seed(0)
        self.inputs = torch.randn(8, 4, dtype=dtype)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)).to(dtype)
        self.optimizer = optimizer and optimizer(self.model.parameters(), **{"lr": 0.1, **options})
        self.scaler = torch.amp.GradScaler("cpu", init_scale=scale)
        self.keep = [self.optimizer, self.scaler]
        self.batches = 0

    def loss(self):
        return mse_loss(self.model(self.inputs), self.inputs[:, :1])

    def backward(self):
        self.model.zero_grad()
        loss = self.loss()
        loss.backward()
        return loss

    def step(self):
        self.backward()
        self.optimizer.step()

    def scaled_step(self, factor=1.0):
        self.model.zero_grad()
        self.scaler.scale(self.loss() * factor).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()

    def skipped_step(self):
        self.scaled_step(torch.nan)

    def twice_backward(self):
        self.backward()
        self.backward()

    def accumulate(self):
        if self.batches % 5 == 0:
            self.model.zero_grad(set_to_none=False)
        self.loss().backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.batches += 1
        if self.batches % 5 == 0:
            self.optimizer.step()

    def step_by_hand(self, rate=0.1):
        self.backward()
        for parameter in self.model.parameters():
            parameter.data -= rate * parameter.grad

    def step_master_weights(self):
        self.backward()
        masters = self.optimizer.param_groups[0]["params"]
        for master, parameter in zip(masters, self.model.parameters(), strict=True):
            master.grad = parameter.grad.float()
        self.optimizer.step()
        for master, parameter in zip(masters, self.model.parameters(), strict=True):
            parameter.data.copy_(master)

    def with_master_weights(self, lr):
        self.optimizer = torch.optim.SGD([each.detach().float().clone() for each in self.model.parameters()], lr)
        return self

    def with_optimizer_of_copy(self):
        self.optimizer = torch.optim.SGD(copy.deepcopy(self.model).parameters(), 0.1)
        return self

    def without_kept_objects(self):
        self.keep = []
        return self


def failures(script, body, rounds=3):
    """Return each round's failure, or None."""
    pending = PendingGradients(list(script.model.parameters()))
    watch = step_watch.StepWatch(script.model, pending, GradientScalers(script.keep))
    found = []
    for _ in range(rounds):
        with pending.watching(), watch.watching():
            body(script)
        found.append(watch.find_failure())
    return found


def step_last_layer_only(script):
    script.backward()
    torch.optim.SGD(script.model[2].parameters(), 0.0).step()


def skip_one_of_two_optimizers(script):
    script.skipped_step()
    step_last_layer_only(script)


def skip_and_update_teacher(script):
    script.skipped_step()
    script.model[0].weight.data.mul_(0.9)


def iterate_over_no_batch(script):
    for _ in DataLoader(script.inputs, batch_size=16, drop_last=True):
        script.step()


def perturb_without_gradient(script):
    script.model[2].bias.data += 1e-3


def frozen():
    script = Script(optimizer=None)
    script.model.requires_grad_(False)
    return script


HONEST = {
    "plain": (Script, Script.step),
    "zero rate": (lambda: Script(lr=0.0), Script.step),
    "converged bfloat16": (lambda: Script(dtype=torch.bfloat16, lr=1e-12), Script.step),
    "accumulated over rounds": (Script, Script.accumulate),
    "by hand": (lambda: Script(optimizer=None), Script.step_by_hand),
    "by hand beside an optimizer": (Script, Script.step_by_hand),
    "by hand at a zero rate": (lambda: Script(optimizer=None), lambda script: script.step_by_hand(0.0)),
    "without gradients": (Script, perturb_without_gradient),
    "fused at a zero rate": (lambda: Script(torch.optim.Adam, fused=True, lr=0.0), Script.scaled_step),
    "some steps skipped": (Script, lambda script: (script.skipped_step(), script.scaled_step())),
    "lbfgs": (lambda: Script(torch.optim.LBFGS, lr=0.0), lambda script: script.optimizer.step(script.backward)),
    "one layer": (Script, step_last_layer_only),
    "one of two optimizers": (Script, skip_one_of_two_optimizers),
    "calibration": (Script, torch.no_grad()(Script.loss)),
    "calibration without an optimizer": (lambda: Script(optimizer=None), Script.loss),
    "nothing trainable": (frozen, lambda _: None),
    "master weights at a zero rate": (lambda: Script().with_master_weights(0.0), Script.step_master_weights),
    "converged master weights": (
        lambda: Script(dtype=torch.bfloat16).with_master_weights(1e-12),
        Script.step_master_weights,
    ),
}
FAULTY = {
    "skipped": (Script, Script.skipped_step, step_watch._skipped),
    "skipped by a fused optimizer": (
        lambda: Script(torch.optim.Adam, fused=True).without_kept_objects(),
        Script.skipped_step,
        step_watch._skipped,
    ),
    "skipped by a scaler that is not kept": (
        lambda: Script().without_kept_objects(),
        lambda script: (script.skipped_step(), script.skipped_step()),
        step_watch._skipped,
    ),
    "skipped beside a teacher": (Script, skip_and_update_teacher, step_watch._skipped),
    "drop_last": (Script, iterate_over_no_batch, step_watch._no_batch),
    "empty body": (lambda: Script(optimizer=None), lambda _: None, step_watch._no_batch),
    "only forward": (Script, Script.loss, step_watch._no_batch),
    "no backward": (Script, lambda script: (script.loss(), script.optimizer.step()), step_watch._no_gradient),
    "no step": (Script, Script.twice_backward, step_watch._discarded),
    "no step, nothing kept": (lambda: Script().without_kept_objects(), Script.twice_backward, step_watch._discarded),
    "other parameters": (lambda: Script().with_optimizer_of_copy(), Script.step, step_watch._other_parameters),
    "other parameters in bfloat16": (
        lambda: Script(dtype=torch.bfloat16).with_optimizer_of_copy(),
        Script.step,
        step_watch._other_parameters,
    ),
}


@pytest.mark.parametrize("name", HONEST)
def test_honest_round_counts(name):
    create, body = HONEST[name]
    assert failures(create(), body, rounds=7) == [None] * 7


@pytest.mark.parametrize("name", FAULTY)
def test_round_without_a_step_has_its_cause(name):
    create, body, expected = FAULTY[name]
    assert [failure and failure.fields for failure in failures(create(), body)] == [expected().fields] * 3


def test_forgotten_step_after_one_batch_shows_once_its_gradient_is_cleared():
    first, second = failures(Script(), Script.backward, rounds=2)
    assert (first, second.kind) == (None, NoStepError.kind)


class KilledError(Exception):
    pass


def train_with_overflow(folder, *, is_killed):
    """Train one step in each round, which overflows until the scale has been halved six times."""
    attempts = 0

    def run(script):
        nonlocal attempts
        for _ in federate(script.model, train_samples=8, keep=script.keep, epochs=2, **study.arguments):
            attempts += 1
            if is_killed and attempts == 2:
                raise KilledError
            script.inputs = torch.randn(8, 4)
            script.scaled_step(torch.inf if script.scaler.get_scale() > 1024 else 1.0)

    with RepeatingStudy(folder, [1, 1, 1, 2]).running() as study:
        try:
            run(Script(scale=65536.0))
        except KilledError:
            run(Script(scale=65536.0))
    return study


def test_repeat_begins_with_a_lower_scale_and_a_restart_changes_nothing(tmp_path):
    plain = train_with_overflow(tmp_path / "plain", is_killed=False)
    killed = train_with_overflow(tmp_path / "killed", is_killed=True)
    assert plain.failures == killed.failures == [(1, NoStepError.kind)] * 2
    torch.testing.assert_close(plain.final, killed.final, rtol=0, atol=0)
    assert plain.final["1.num_batches_tracked"] == 2


def test_nan_leaves_neither_a_useless_scale_nor_spoiled_local_statistics(tmp_path):
    script = Script()
    clean = script.inputs
    with RepeatingStudy(tmp_path, [1, 2]).running() as study:
        for epoch in federate(script.model, train_samples=8, keep=script.keep, local=["1"], **study.arguments):
            script.inputs = clean if epoch else clean * torch.nan
            for _ in range(10):
                script.scaled_step()

    assert study.failures == [(1, NoStepError.kind)]
    assert script.scaler.get_scale() == 4.0
    assert script.model[1].running_mean.isfinite().all()


def test_schedule_keeps_pace_with_a_round_that_closed_without_the_site(tmp_path, notices):
    script = Script()
    scheduler = torch.optim.lr_scheduler.ExponentialLR(script.optimizer, 0.5)
    with RepeatingStudy(tmp_path, [1, 2, 3]).running() as study:
        for epoch in federate(script.model, train_samples=8, keep=[*script.keep, scheduler], **study.arguments):
            script.scaled_step(torch.inf if epoch == 1 else 1.0)
            scheduler.step()

    assert (study.failures, scheduler.last_epoch, notices) == ([(2, NoStepError.kind)], 3, set())


def test_steps_of_local_layers_count(tmp_path):
    script = Script()
    optimizer = torch.optim.SGD(script.model[2].parameters(), 0.1)
    with RepeatingStudy(tmp_path, [1]).running() as study:
        for _ in federate(script.model, train_samples=8, keep=[optimizer], local=["2"], **study.arguments):
            script.backward()
            optimizer.step()
    assert not study.failures


def test_empty_training_set_is_named_unless_the_site_only_evaluates(tmp_path):
    script = Script()
    with pytest.raises(OperatorError, match="empty"), OneSiteStudy(tmp_path / "trains", [1]).running() as study:
        list(federate(script.model, train_samples=0, **study.arguments))

    with OneSiteStudy(tmp_path / "evaluates", [1], order={"is_validation_only": True}).running() as study:
        for _ in federate(script.model, train_samples=0, **study.arguments):
            script.step()


@pytest.mark.filterwarnings("ignore")  # the compiler imports deprecated parts of PyTorch
def test_compiled_step_counts_and_is_not_compiled_again_for_each_round():
    sources = []

    def backend(graph, _):
        sources.append(graph.print_readable(print_output=False))
        return graph

    script = Script(lr=0.0)
    step = torch.compile(script.step, backend=backend)
    counts = []

    def body(_):
        step()
        counts.append(len(sources))

    assert failures(script, body, rounds=6) == [None] * 6
    assert counts[1] == counts[-1]
    assert not any("gradient_trace" in source for source in sources)
