"""``train_private`` in the loop of ``federate``, against the node's side of the site API and a scripted ledger."""

import contextlib
import functools
import os
import socket
import threading

import msgspec
import pytest
import safetensors.torch
import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from appliance.common.errors import OperatorError, PrivacyError
from appliance.common.private_process import LEDGER_VARIABLE
from appliance.protocol.settings import Privacy
from appliance.site.order_source import STUDY_VARIABLE
from appliance.site.own_model import SIMULATION_VARIABLE
from appliance.site.private_rounds import BeginReply, Grant, Refusal, request_decoder
from p2pfl_node import federate, federate_trainer, train_private
from tests.unit.site.one_site_study import OneSiteStudy

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory")]

ROWS = 12
NOISY_ROWS = 15
STEPS = 4


class Ledger:
    """Grants each request. A rate of 1 without noise makes the training deterministic."""

    def __init__(self):
        self.kinds = []
        self.noise = 0.0
        self.is_spent = False

    def serve(self, channel):
        with channel, channel.makefile("rb") as lines:
            for line in lines:
                request = request_decoder.decode(line)
                if not request.is_inquiry:
                    self.kinds.append(request.kind)
                epsilon = 0.1 + self.kinds.count("train")
                outcome = Grant(rows=NOISY_ROWS, steps=STEPS, rate=1.0, noise=self.noise, epsilon=epsilon)
                if self.is_spent:
                    outcome = Refusal("spent", "privacy")
                channel.sendall(msgspec.json.encode(BeginReply(request.id, outcome)) + b"\n")


@pytest.fixture
def ledger(monkeypatch):
    ledger = Ledger()
    inherited, served = socket.socketpair()
    monkeypatch.setenv(LEDGER_VARIABLE, f"{inherited.fileno()}:{os.fstat(inherited.fileno()).st_ino}")
    thread = threading.Thread(target=ledger.serve, args=(served,))
    thread.start()
    with inherited:
        yield ledger
    thread.join(10)


@pytest.fixture
def new_study(tmp_path_factory, monkeypatch, ledger):
    def create(rounds=(1,), epochs=1):
        privacy = Privacy("sealed", epsilon=9.0, mechanism="dp-sgd")
        folder = tmp_path_factory.mktemp("node")
        study = OneSiteStudy(folder, rounds, epochs=epochs, privacy=privacy, order={"recorded_studies": ()})
        monkeypatch.setenv(STUDY_VARIABLE, f"s@{study.study.digest}")
        return study

    return create


class Script:
    def __init__(self):
        torch.manual_seed(0)
        self.data = TensorDataset(torch.randn(ROWS, 3), torch.arange(ROWS) % 2)
        self.model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4).eval(), nn.Linear(4, 2))
        self.model[0].bias.requires_grad_(False)
        self.model.register_buffer("center", torch.zeros(3), persistent=False)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.scheduler = StepLR(self.optimizer, 1, gamma=0.5)

    def loop(self, evaluate=None, **arguments):
        defaults = {
            "train_samples": ROWS,
            "val_samples": 5 if evaluate else None,
            "keep": [self.optimizer, self.scheduler],
        }
        return federate(self.model, evaluate, **{**defaults, **arguments})

    def train(self, **changes):
        defaults = {"model": self.model, "optimizer": self.optimizer, "train_set": self.data, "batch_size": 64}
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

    script.run(study, evaluate=lambda: {"secret": 0.625})

    assert ledger.kinds == ["train", "train", "judge"]
    assert steps == [1] * STEPS + [2] * STEPS
    assert [(each.samples, each.epsilon) for each in results[1:]] == [(NOISY_ROWS, each) for each in (1.1, 2.1, 2.1)]
    assert len({(each.counts, each.metrics, each.kept) for each in results}) == 1
    assert not results[0].metrics
    assert capsys.readouterr().err.count("secret 0.625") == 3
    assert not are_close(study.final, safetensors.torch.load(study.models[0]))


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

    def evaluate():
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
    assert notices == ({"evaluate-failed"} if error else set())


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
        evaluate=torch.no_grad()(lambda: {"loss": criterion(torch.ones(1, 2), torch.tensor([0])), "late": late}),
    )
    late = 0  # like a loop's epoch, it has no value when evaluate first runs

    assert criterion.calls == 0
    assert are_close(plain.final, study.final)


def test_loss_keeps_no_state_from_a_function_that_evaluate_calls(new_study):
    criterion = CountingLoss()

    def validate():
        return {"loss": criterion(torch.ones(1, 2), torch.tensor([0]))}

    Script().run(new_study(), lambda script: script.train(loss_fn=criterion), lambda: {**validate()})
    assert criterion.calls == 0


def test_loss_that_has_trained_keeps_no_state_from_evaluate(new_study):
    losses = {"main": CountingLoss()}

    def evaluate():
        return {"loss": losses["main"](torch.ones(1, 2), torch.tensor([0]))}

    Script().run(new_study([1, 2]), lambda script: script.train(loss_fn=losses["main"]), evaluate)
    assert losses["main"].calls == 1  # the first evaluation precedes the call that names the loss


def test_failing_evaluate_fails_a_simulation(new_study, monkeypatch):
    monkeypatch.setenv(SIMULATION_VARIABLE, "1")
    with pytest.raises(ZeroDivisionError):
        Script().run(new_study(), evaluate=lambda: 1 / 0)


def test_failing_samples_fail_only_a_simulation(new_study, monkeypatch, notices):
    def body(script):
        script.train(loss_fn=lambda *_: 1 / 0)

    study = new_study()
    Script().run(study, body)
    assert 1 in study.models
    assert notices == {"omitted-samples"}

    monkeypatch.setenv(SIMULATION_VARIABLE, "1")
    with pytest.raises(OperatorError, match="ZeroDivisionError"):
        Script().run(new_study(), body)


def test_subset_gets_a_notice(new_study, notices):
    Script().run(new_study(), lambda script: script.train(train_set=Subset(script.data, range(ROWS))))
    assert notices == {"subset"}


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
    "another length": (lambda s: s.train(train_set=Subset(s.data, range(3))), "train_samples"),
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
    monkeypatch.setenv(LEDGER_VARIABLE, "0:0")
    with pytest.raises(OperatorError, match="launcher"):
        Script().loop()


def train_with_criterion(script, criterion):
    script.train(loss_fn=lambda outputs, target: criterion(outputs, target).sum())


def weighted_loss(outputs, target):
    return nn.functional.binary_cross_entropy_with_logits(outputs[:, 0], target.float(), pos_weight=torch.ones(1))


class OwnLoss(nn.Module):
    def __init__(self, weight=None):
        super().__init__()
        self.weight = weight

    def forward(self, outputs, target):
        return nn.functional.cross_entropy(outputs, target, weight=self.weight)


def test_loss_may_use_the_keyword_weight_without_class_weights():
    Script().train(loss_fn=OwnLoss())
    Script().train(loss_fn=lambda outputs, _: nn.functional.linear(outputs, weight=torch.ones(1, 2)).sum())


CALLS = {
    "pos_weight= in loss_fn": lambda s: s.train(loss_fn=lambda *pair: 2 * weighted_loss(*pair)),
    "weight= in OwnLoss": lambda s: s.train(loss_fn=OwnLoss(torch.ones(2))),
    "DataLoader": lambda s: s.train(train_set=DataLoader(s.data)),
    "Subset that repeats": lambda s: s.train(train_set=Subset(s.data, [0, 1, -ROWS])),
    "ConcatDataset that repeats": lambda s: s.train(train_set=ConcatDataset([s.data, Subset(s.data, [3])])),
    "weight= in CrossEntropyLoss": lambda s: s.train(loss_fn=nn.CrossEntropyLoss(torch.ones(2))),
    "pos_weight=": lambda s: train_with_criterion(s, nn.BCEWithLogitsLoss(pos_weight=torch.ones(2))),
    "weight= in loss_fn": lambda s: s.train(loss_fn=functools.partial(nn.functional.nll_loss, weight=torch.ones(2))),
    "in loss_fn that is outside": lambda s: s.train(loss_fn=nn.Bilinear(2, 1, 1)),
    "in the optimizer that is outside": lambda s: s.train(optimizer=torch.optim.SGD(nn.Linear(1, 1).parameters())),
    "SparseAdam": lambda s: s.train(optimizer=torch.optim.SparseAdam(s.model.parameters())),
    "gradient hook": lambda s: (s.model[2].bias.register_hook(print), s.train()),
    "backward hook": lambda s: (s.model[2].register_full_backward_hook(print), s.train()),
    "batch_size": lambda s: s.train(batch_size=0),
    "no sample": lambda s: s.train(train_set=[1, 2, 3]),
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
