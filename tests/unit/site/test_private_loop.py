"""``train_private`` in the loop of ``federate``, against the node's side of the site API and a scripted ledger."""

import contextlib
import functools

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, TensorDataset

from appliance.common.errors import OperatorError, PrivacyError
from appliance.dp_sgd.noise_alone import NoiseAloneError
from appliance.protocol.settings import Data, Privacy
from appliance.site.channel_messages import Grant
from appliance.site.order_source import STUDY_VARIABLE
from appliance.site.own_model import SIMULATION_VARIABLE
from appliance.site.units import Placeholder
from appliance.system.private_process import CHANNEL_VARIABLE, PRIVATE_VARIABLE
from appliance.trainer.programs.script_channel import ScriptChannel
from appliance.trainer.units.server import ScriptLedger, UnitServer
from p2pfl_node import federate, federate_trainer, steps_per_epoch, train_private
from tests.unit.site.one_site_study import OneSiteStudy

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory")]

ROWS = 12
NOISY_ROWS = 15
STEPS = 4
FEW_UNITS = "units-0"


class Ledger:
    """Grants each request. A rate of 1 without noise makes the training deterministic."""

    def __init__(self):
        self.kinds = []
        self.noise = 0.0
        self.is_spent = False

    def count(self, *_):
        if self.is_spent:
            raise PrivacyError("spent")
        return 64 * STEPS

    def begin(self, request, *_):
        self.count()
        if not request.is_inquiry:
            self.kinds.append(request.kind)
        epsilon = 0.1 + self.kinds.count("train")
        return Grant(rows=NOISY_ROWS, steps=STEPS, rate=1.0, noise=self.noise, epsilon=epsilon)


@pytest.fixture(autouse=True)
def connect(tmp_path_factory, monkeypatch):
    """Serves a dataset as in a study without an epsilon, until it is called with a ledger."""
    folder = tmp_path_factory.mktemp("data")
    for name, count in (("train", ROWS), ("val", 5)):
        features = np.random.default_rng(0).normal(size=(count, 3)).astype("f4")
        np.savez(folder / name, x=features, y=np.arange(count) % 2)
    data = Data(path=folder / "train.npz", held_out=folder / "val.npz", privacy_unit="index")

    with contextlib.ExitStack() as stack:

        def connect(ledger):
            channel = ScriptChannel(UnitServer(data, "d", ledger), folder / "waits")
            stack.callback(channel.close)
            monkeypatch.setenv(CHANNEL_VARIABLE, channel.variables[CHANNEL_VARIABLE])

        connect(None)
        yield connect


@pytest.fixture
def ledger(connect, monkeypatch):
    ledger = Ledger()
    connect(ScriptLedger(count=ledger.count, begin=ledger.begin))
    monkeypatch.setenv(PRIVATE_VARIABLE, "1")
    monkeypatch.setattr(Placeholder, "is_used", False)
    return ledger


@pytest.fixture
def new_study(tmp_path_factory, monkeypatch, ledger):
    def create(rounds=(1,), epochs=1):
        privacy = Privacy("sealed", epsilon=9.0, mechanism="dp-sgd")
        folder = tmp_path_factory.mktemp("node")
        study = OneSiteStudy(folder, rounds, epochs=epochs, privacy=privacy, order={"recorded_studies": ()})
        monkeypatch.setenv(STUDY_VARIABLE, f"s@{study.study.digest}")
        return study

    return create


def make_samples(records):
    return zip(torch.tensor(records["x"]), records["y"], strict=True)


OWN_DATASET = TensorDataset(torch.ones(ROWS, 3), torch.zeros(ROWS, dtype=torch.int64))


class Script:
    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4).eval(), nn.Linear(4, 2))
        self.model[0].bias.requires_grad_(False)
        self.model.register_buffer("center", torch.zeros(3), persistent=False)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.scheduler = StepLR(self.optimizer, 1, gamma=0.5)

    def loop(self, evaluate=None, **arguments):
        return federate(self.model, evaluate, **{"keep": [self.optimizer, self.scheduler], **arguments})

    def train(self, **changes):
        defaults = {"model": self.model, "optimizer": self.optimizer, "make_samples": make_samples, "batch_size": 64}
        train_private(**{**defaults, "loss_fn": nn.functional.cross_entropy, **changes})

    def run(self, study, body=None, evaluate=None):
        with study.running(), contextlib.closing(self.loop(evaluate, **study.arguments)) as loop:
            for _ in loop:
                (body or Script.train)(self)


def are_close(first, second):
    return all(torch.allclose(first[name], second[name].float(), atol=1e-6) for name in first)


def test_round_sends_only_weights_the_noisy_size_and_the_ledgers_epsilon(new_study, ledger, capsys):
    study = new_study([1, 2], epochs=2)
    results = []
    wait = study.node.wait_for_result
    study.node.wait_for_result = lambda assignment: results.append(wait(assignment)) or results[-1]
    steps = []
    script = Script()
    script.optimizer.register_step_post_hook(lambda *_: steps.append(len(ledger.kinds)))

    script.run(study, evaluate=lambda _: {"secret": 0.625})

    assert ledger.kinds == ["train", "train", "judge"]
    assert steps == [1] * STEPS + [2] * STEPS
    assert [(each.samples, each.epsilon) for each in results[1:]] == [(NOISY_ROWS, each) for each in (1.1, 2.1, 2.1)]
    assert len({(each.counts, each.metrics, each.kept) for each in results}) == 1
    assert not results[0].metrics
    assert capsys.readouterr().err.count("secret 0.625") == 3
    assert not are_close(study.final, safetensors.torch.load(study.models[0]))


def test_pretrained_statistics_reach_the_model_only_with_the_first_round(new_study):
    study = new_study([1, 2])
    script = Script()
    script.model[1].running_var.fill_(3)

    script.run(study)

    assert not safetensors.torch.load(study.models[0])["1.running_var"].any()
    assert study.final["1.running_var"].tolist() == [3] * 4


@pytest.mark.parametrize("noise", [0.0, 1.0])
def test_noise_neither_follows_the_scripts_seed_nor_advances_its_generator(new_study, ledger, noise):
    ledger.noise = noise
    studies = []
    draws = []
    for _ in range(2):
        studies.append(new_study())
        Script().run(studies[-1])
        draws.append(torch.rand(1))

    assert are_close(studies[0].final, studies[1].final) == (noise == 0)
    assert draws[0] == draws[1]


def test_repeated_round_is_charged_again_and_starts_from_the_same_state(new_study, ledger):
    once = new_study([1, 2])
    Script().run(once)
    twice = new_study([1, 2, 2])
    Script().run(twice)

    assert ledger.kinds.count("train") == 5
    assert are_close(once.final, twice.final)


def test_script_ends_without_a_charge_after_it_has_yielded(new_study, ledger, monkeypatch):
    study = new_study()
    alone = Script()
    with study.running_with_final_yield(monkeypatch):
        for _ in alone.loop(**study.arguments):
            alone.train()
    charged = list(ledger.kinds)

    restarted = Script()
    with study.finished():
        assert list(restarted.loop(**study.arguments)) == []
    assert ledger.kinds == charged
    torch.testing.assert_close(restarted.model.state_dict(), alone.model.state_dict(), rtol=0, atol=0)


def test_refused_call_spends_nothing(new_study, ledger):
    with pytest.raises(OperatorError, match="batch_size"):
        Script().run(new_study(), body=lambda script: script.train(batch_size=1))

    assert "train" not in ledger.kinds


def test_spent_budget_fails_the_work_without_an_epoch_or_an_exit(new_study, ledger):
    ledger.is_spent = True
    with pytest.raises(PrivacyError):
        Script().run(new_study(), body=lambda _: pytest.fail("an epoch was yielded"))


@pytest.mark.parametrize("error", [None, ValueError, SystemExit])
def test_evaluate_neither_reaches_the_weights_nor_fails_the_round(new_study, notices, error):
    def body(script):
        script.train()
        script.scheduler.step()

    def evaluate(_):
        script.model[0].bias.data.add_(1)
        script.model[1].running_mean.add_(1)
        script.model[2].weight.requires_grad_(False)
        script.model.train()
        script.optimizer.param_groups[0]["lr"] = 7.0
        script.scheduler.gamma = 3.0
        torch.set_grad_enabled(False)
        if error:
            raise error
        return {"loss": 1.0}

    plain = new_study([1, 2, 3])
    Script().run(plain, body)
    study = new_study([1, 2, 3])
    script = Script()
    script.run(study, body, evaluate)

    assert are_close(plain.final, study.final)
    assert notices == ({"evaluate-failed", FEW_UNITS} if error else {FEW_UNITS})


class CountingLoss(nn.Module):
    calls = 0

    def forward(self, outputs, target):
        self.calls += 1
        return nn.functional.cross_entropy(outputs, target) / self.calls


def test_loss_that_a_function_names_keeps_no_state_from_samples_or_evaluate(new_study):
    plain = new_study([1, 2])
    Script().run(plain)

    criterion = CountingLoss()
    study = new_study([1, 2])
    Script().run(
        study,
        body=lambda script: train_with_criterion(script, criterion),
        evaluate=torch.no_grad()(lambda _: {"loss": criterion(torch.ones(1, 2), torch.tensor([0])), "late": late}),
    )
    late = 0  # like a loop's epoch, it has no value when evaluate first runs

    assert criterion.calls == 0
    assert are_close(plain.final, study.final)


def test_loss_keeps_no_state_from_a_function_that_evaluate_calls(new_study):
    criterion = CountingLoss()

    def validate():
        return {"loss": criterion(torch.ones(1, 2), torch.tensor([0]))}

    Script().run(new_study(), lambda script: script.train(loss_fn=criterion), lambda _: {**validate()})
    assert criterion.calls == 0


def test_loss_that_has_trained_keeps_no_state_from_evaluate(new_study):
    losses = {"main": CountingLoss()}

    def evaluate(_):
        return {"loss": losses["main"](torch.ones(1, 2), torch.tensor([0]))}

    Script().run(new_study([1, 2]), lambda script: script.train(loss_fn=losses["main"]), evaluate)
    assert losses["main"].calls == 1  # the first evaluation precedes the call that names the loss


def test_failing_evaluate_fails_a_simulation(new_study, monkeypatch):
    monkeypatch.setenv(SIMULATION_VARIABLE, "1")
    with pytest.raises(ZeroDivisionError):
        Script().run(new_study(), evaluate=lambda _: 1 / 0)


def test_failing_samples_stop_a_site_without_their_cause_except_in_a_simulation(new_study, monkeypatch):
    def body(script):
        script.train(loss_fn=lambda *_: 1 / 0)

    study = new_study()
    with pytest.raises(NoiseAloneError) as raised:
        Script().run(study, body)
    assert list(study.models) == [0]
    assert raised.value.__cause__ is raised.value.__context__ is None

    monkeypatch.setenv(SIMULATION_VARIABLE, "1")
    with pytest.raises(OperatorError, match="ZeroDivisionError"):
        Script().run(new_study(), body)


@pytest.mark.parametrize(
    ("function", "notice"),
    [
        (lambda _: [], "no-samples"),
        (lambda records: [None] if records["x"][0, 0] > 1 else make_samples(records), "omitted-samples"),
    ],
)
def test_units_without_samples_and_a_few_failures_only_warn_the_site(new_study, notices, function, notice):
    study = new_study()
    Script().run(study, lambda script: script.train(make_samples=function))
    assert 1 in study.models
    assert notices == {notice, FEW_UNITS}


def test_schedule_by_steps_continues_after_a_restart_and_ends_with_the_study(new_study):
    rates = []

    def start():
        script = Script()
        steps = steps_per_epoch(batch_size=64)
        script.scheduler = OneCycleLR(script.optimizer, 0.1, epochs=3, steps_per_epoch=steps)
        script.optimizer.register_step_post_hook(lambda optimizer, *_: rates.append(optimizer.param_groups[0]["lr"]))
        return script

    def body(script):
        script.train(scheduler=script.scheduler)

    start().run(new_study([1, 2, 3]), body)
    uninterrupted = rates.copy()
    rates.clear()

    study = new_study([1, 2, 3])
    with study.running():
        first = start()
        with contextlib.closing(first.loop(**study.arguments)) as loop:
            next(loop)
            body(first)
            next(loop)
        second = start()
        for _ in second.loop(**study.arguments):
            body(second)

    assert rates == uninterrupted
    assert len(set(rates)) == 3 * STEPS


def test_steps_that_were_planned_without_a_budget_never_train(new_study, ledger):
    ledger.is_spent = True
    steps_per_epoch(batch_size=64)
    ledger.is_spent = False
    with pytest.raises(OperatorError, match="start again"):
        Script().run(new_study())
    assert not ledger.kinds


def test_scripts_own_dataset_is_refused_before_a_charge(new_study, ledger):
    with pytest.raises(OperatorError, match="upgrade"):
        Script().run(new_study(), lambda script: script.train(make_samples=OWN_DATASET))
    assert not ledger.kinds


def train_and_revert(script):
    before = {name: tensor.clone() for name, tensor in script.model.state_dict().items()}
    script.train()
    script.model.load_state_dict(before)


def swallow(script, **changes):
    with contextlib.suppress(OperatorError):
        script.train(**changes)


BODIES = {
    "no call": (lambda s: None, "not called"),
    "two calls": (lambda s: (s.train(), s.train()), "twice"),
    "swallowed second call": (lambda s: (s.train(), swallow(s)), "twice"),
    "swallowed failure": (lambda s: swallow(s, batch_size=1), "batch_size"),
    "write before": (lambda s: (s.model[2].bias.data.add_(1), s.train()), "2.bias"),
    "write after": (lambda s: (s.train(), s.model[2].bias.data.add_(1)), "2.bias"),
    "buffer": (lambda s: (s.train(), s.model[1].running_var.add_(1)), "1.running_var"),
    "buffer outside the state dict": (lambda s: (s.train(), s.model.center.add_(1)), "center"),
    "frozen tensor": (lambda s: (s.train(), s.model[0].bias.data.copy_(s.model[0].bias.flip(0))), "0.bias"),
    "unfreezing": (lambda s: (s.model[0].bias.requires_grad_(), s.train()), "0.bias"),
    "revert": (train_and_revert, "2.bias"),
    "own step": (lambda s: (s.train(), s.optimizer.step()), "steps outside"),
    "own state": (lambda s: s.optimizer.load_state_dict(s.optimizer.state_dict()), "loads a state"),
    "learning BatchNorm": (lambda s: (s.model.train(), s.train()), "BatchNorm"),
    "another model": (lambda s: Script().train(), "another model"),
    "another optimizer": (lambda s: s.train(optimizer=torch.optim.SGD(s.model.parameters())), "keep"),
    "another scheduler": (lambda s: s.train(scheduler=StepLR(s.optimizer, 1)), "scheduler"),
}


@pytest.mark.parametrize("case", BODIES)
def test_round_that_breaks_a_rule_sends_and_keeps_nothing(new_study, script_directory, case):
    body, cause = BODIES[case]
    study = new_study()
    with pytest.raises(OperatorError, match=cause):
        Script().run(study, body)

    assert list(study.models) == [0]
    assert [path.name for path in script_directory.rglob("round-*")] == ["round-0"]


def test_call_outside_the_loop_is_refused_in_a_private_study(new_study):
    script = Script()
    with pytest.raises(OperatorError, match="only in the loop"):
        script.train()
    script.run(new_study())
    with pytest.raises(OperatorError, match="only in the loop"):
        script.train()


def warm_up(script, *, steps):
    loop = script.loop(site="absent.sock", study="s")
    script.model(torch.ones(1, 3)).sum().backward()
    if steps:
        script.other = torch.optim.Adam(script.model.parameters())
        script.other.step()
        script.other.zero_grad()
    next(loop)


LOOPS = {
    "train_samples=.*upgrade": lambda s: s.loop(dict, train_samples=ROWS, val_samples=5),
    "validation units": lambda s: s.loop(lambda: {"loss": 1.0}),
    "local=": lambda s: s.loop(local=["2"]),
    "steps=": lambda s: s.loop(steps=10),
    "personal_epochs": lambda s: s.loop(epochs=3, personal_epochs=1),
    "shared=": lambda s: s.loop(shared=["*"]),
    "same=": lambda s: s.loop(same={"classes": 2}),
    "optimizer in keep": lambda s: s.loop(keep=[]),
    "Generator": lambda s: s.loop(keep=[s.optimizer, torch.Generator()]),
    "GradScaler": lambda s: s.loop(keep=[s.optimizer, torch.amp.GradScaler("cpu")]),
    "ReduceLROnPlateau": lambda s: (ReduceLROnPlateau(s.optimizer), next(s.loop(site="absent.sock", study="s"))),
    "BatchNorm": lambda s: (s.model.train(), s.loop()),
    "lazy": lambda s: (s.model.append(nn.LazyLinear(2)), s.loop()),
    "LBFGS": lambda s: s.loop(keep=[torch.optim.LBFGS(s.model.parameters())]),
    "trained before": functools.partial(warm_up, steps=True),
    "before the loop": functools.partial(warm_up, steps=False),
    "federate_trainer": lambda s: federate_trainer(type("Trainer", (), {"__module__": "lightning"})(), train_samples=1),
}


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize("name", LOOPS)
def test_private_loop_refuses_by_name_before_it_contacts_the_node(name):
    with pytest.raises(OperatorError, match=name):
        LOOPS[name](Script())


@pytest.mark.usefixtures("ledger")
def test_several_ranks_are_refused(monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    with pytest.raises(OperatorError, match="ranks"):
        Script().loop()


def test_adagrads_initial_state_is_accepted(new_study):
    script = Script()
    script.optimizer = torch.optim.Adagrad(script.model.parameters())
    study = new_study()
    script.run(study)
    assert 1 in study.models


def test_child_process_without_the_ledger_is_refused(monkeypatch):
    monkeypatch.setenv(PRIVATE_VARIABLE, "1")
    monkeypatch.setenv(CHANNEL_VARIABLE, "0:0")
    with pytest.raises(OperatorError, match="launcher"):
        Script().loop()


def train_with_criterion(script, criterion):
    script.train(loss_fn=lambda outputs, target: criterion(outputs, target).sum())


def test_class_weights_are_accepted_with_a_warning_if_they_cancel(capsys):
    Script().train(loss_fn=nn.CrossEntropyLoss(torch.ones(2), reduction="sum"))
    assert "no effect" not in capsys.readouterr().err
    Script().train(loss_fn=nn.CrossEntropyLoss(torch.ones(2)))
    assert "no effect" in capsys.readouterr().err


CALLS = {
    "TensorDataset.*upgrade": lambda s: s.train(make_samples=OWN_DATASET),
    "DataLoader": lambda s: s.train(make_samples=DataLoader(OWN_DATASET)),
    "in loss_fn that is outside": lambda s: s.train(loss_fn=nn.Bilinear(2, 1, 1)),
    "in the optimizer that is outside": lambda s: s.train(optimizer=torch.optim.SGD(nn.Linear(1, 1).parameters())),
    "SparseAdam": lambda s: s.train(optimizer=torch.optim.SparseAdam(s.model.parameters())),
    "gradient hook": lambda s: (s.model[2].bias.register_hook(print), s.train()),
    "backward hook": lambda s: (s.model[2].register_full_backward_hook(print), s.train()),
    "batch_size": lambda s: s.train(batch_size=0),
    "no sample for any unit": lambda s: s.train(make_samples=lambda _: []),
    "named .z.": lambda s: s.train(make_samples=lambda records: records["z"]),
}


@pytest.mark.parametrize("name", CALLS)
def test_call_refuses_by_name_also_alone(name):
    with pytest.raises(OperatorError, match=name):
        CALLS[name](Script())


def test_call_trains_without_noise_alone_and_in_a_study_without_a_budget(tmp_path):
    alone = Script()
    for _ in alone.loop(epochs=2):
        alone.train()
    study = OneSiteStudy(tmp_path, [1, 2])
    Script().run(study)

    assert are_close(study.final, alone.model.state_dict())
    assert not are_close(study.final, Script().model.state_dict())


def test_study_without_a_budget_weights_by_units_and_takes_scores_for_each_sample(tmp_path):
    def evaluate(units):
        targets = torch.tensor([target for records in units for _, target in make_samples(records)] * 2)
        return {"logits": torch.zeros(len(targets), 2), "targets": targets}

    study = OneSiteStudy(tmp_path, [1])
    results = []
    wait = study.node.wait_for_result
    study.node.wait_for_result = lambda assignment: results.append(wait(assignment)) or results[-1]
    Script().run(study, evaluate=evaluate)
    assert results[1].samples == ROWS
