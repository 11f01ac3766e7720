"""The optional keys of ``[training]``, on a task that knows nothing of them."""

import threading

import pytest
import torch
from msgspec.structs import replace

from appliance.aggregation.serialization import parse
from appliance.protocol.settings import Privacy, Rounds, Training
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error
from appliance.trainer.privacy.accounting import calibrate_plan, full_budget_sigma
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.optimizers import Adam
from appliance.trainer.training.training_loop import learning_rate_factor

KEYS = {
    "steps": 7,
    "weight_decay": 0.1,
    "adam_epsilon": 0.01,
    "input_l1": 0.1,
    "schedule": "cosine",
    "warmup_rounds": 3,
}


class Numbered(Task):
    """A regression whose targets are the samples' numbers. It records each training batch."""

    name = "numbered"

    def __init__(self, rows):
        samples = Samples(torch.linspace(-1, 1, 2 * rows).view(rows, 2), torch.arange(rows).float())
        super().__init__(samples, samples)
        self.batches = []

    def network(self):
        return torch.nn.Linear(2, 1)

    def loss(self, outputs, targets):
        if outputs.requires_grad:
            self.batches.append(targets.tolist())
        return (outputs[:, 0] - targets).square().mean()


class WithSgd(Numbered):
    def optimizer(self, parameters, settings):
        return torch.optim.SGD(parameters, settings.learning_rate)


def train(settings, task, round_=1, **arguments):
    trainer = Trainer(settings, task, last_round=4)
    result = trainer.train(trainer.initial_model(), round=round_, stop=threading.Event(), **arguments)
    return parse(result.weights, trainer.layout)


@pytest.mark.parametrize("rows", [5, 17, 1000])
def test_steps_are_the_same_at_a_site_of_any_size(rows):
    task = Numbered(rows)
    progress = []
    train(Training(steps=7, batch_size=8), task, progress=lambda *position: progress.append(position))

    assert [len(set(batch)) for batch in task.batches] == [min(8, rows)] * 7
    assert progress[-1] == (0, 1.0)


def test_large_site_uses_other_samples_in_each_step_and_round():
    task = Numbered(100_000)
    for round_ in (1, 2):
        train(Training(steps=3, batch_size=4), task, round_)
    assert len({number for batch in task.batches for number in batch}) == 24


def test_resumed_round_with_all_keys_gives_the_same_weights():
    settings = Training(batch_size=8, **KEYS)
    states = []
    expected = train(settings, Numbered(20), 2, checkpoint=lambda view: states.append(view().copy()))
    resumed = train(settings, Numbered(20), 2, resume=states[2])
    assert all((resumed[name] == expected[name]).all() for name in expected)


def test_learning_rate_rises_and_falls_but_is_never_zero():
    settings = Training(schedule="cosine", warmup_rounds=2)
    factors = [learning_rate_factor(settings, round_, last_round=4) for round_ in range(1, 6)]
    assert factors == pytest.approx([0.5, 0.8536, 0.5, 0.1464, 0.1464], abs=1e-4)


@pytest.mark.slow
def test_schedule_scales_the_steps_of_a_custom_optimizer():
    settings = Training(steps=1, learning_rate=0.01)
    scheduled = train(replace(settings, schedule="cosine"), WithSgd(20), round_=3)
    halved = train(replace(settings, learning_rate=0.005), WithSgd(20), round_=3)
    assert scheduled["bias"] == pytest.approx(halved["bias"])


@pytest.mark.slow
def test_dry_run_names_only_the_keys_that_a_custom_optimizer_replaces():
    trainer = Trainer(Training(**KEYS), WithSgd(20))
    report = trainer.dry_run(trainer.initial_model())
    assert {key for key in KEYS if f"training.{key}" in report} == {"weight_decay", "adam_epsilon", "input_l1"}


@pytest.mark.slow
def test_weight_decay_and_epsilon_match_adamw():
    ours = torch.linspace(-1, 1, 9)
    theirs = ours.clone().requires_grad_()
    adam = Adam([ours], 0.1, epsilon=0.01, weight_decay=0.5)
    adamw = torch.optim.AdamW([theirs], 0.1, eps=0.01, weight_decay=0.5)
    for gradient in torch.linspace(-0.05, 0.1, 27).view(3, 9):
        adam.step([gradient])
        theirs.grad = gradient
        adamw.step()
    assert torch.allclose(ours, theirs, atol=1e-6)


def test_input_l1_thresholds_only_the_first_parameter():
    first = torch.tensor([-1.0, 0.05, 1.0])
    second = torch.ones(3)
    Adam([first, second], 0.5, input_l1=0.2).step([torch.zeros(3), torch.zeros(3)])
    assert first.tolist() == pytest.approx([-0.9, 0, 0.9])
    assert second.tolist() == [1, 1, 1]


@pytest.mark.slow
def test_privacy_plan_accounts_for_the_steps_that_are_taken():
    def plan(training):
        study = Study("s", training=training, rounds=Rounds(last=2), privacy=Privacy("sealed", epsilon=3.0))
        return calibrate_plan(study, full_budget_sigma(study), train_size=640, validation_size=100)

    assert plan(Training(steps=20)) == plan(Training(epochs=2))


@pytest.mark.parametrize(
    ("training", "key"),
    [
        (Training(steps=5, epochs=2), "steps"),
        (Training(schedule="cosine"), "schedule"),
        (Training(learning_rate=0.1, weight_decay=10.0), "weight_decay"),
    ],
)
def test_contradictory_key_is_rejected(training, key):
    assert find_study_error(Study("s", training=training)).startswith(f"training.{key}: ")
