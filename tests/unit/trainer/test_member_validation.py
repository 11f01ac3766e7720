"""A task that relies on a removed name of ``Task`` is rejected, and other uses of these names are left alone."""

from threading import Event

import pytest
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, Machine, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.trainer.loading import task_loader
from appliance.trainer.loading.member_validation import validate_members
from appliance.trainer.process.study_session import create_trainer
from appliance.trainer.trainer import Trainer
from p2pfl_node import Samples, Task

SAMPLES = Samples(torch.eye(3).repeat(10, 1), torch.arange(3).repeat(10))


class Plain(Task):
    name = "plain"

    def __init__(self, **attributes):
        super().__init__(SAMPLES, SAMPLES)
        vars(self).update(attributes)

    def network(self):
        return nn.Linear(3, 3)


def subclass(base=Plain, **members):
    return type("Subclass", (base,), members)


def count_none(self, outputs, targets):
    return 0


def call_right(self, outputs, targets):
    return self.right(outputs, targets)


def make(data, options, cache):
    return Plain(parts=2)


@pytest.mark.parametrize(
    ("task", "successor"),
    [
        (subclass(right=count_none)(), "count_correct"),
        (subclass(right=count_none, count_correct=Task.count_correct)(), "count_correct"),
        (subclass(largest_gradient=0.5)(), "max_grad_norm"),
        (subclass(subclass(max_grad_norm=1.0), largest_gradient=None)(), "max_grad_norm"),
        (Plain(parts=4), "micro_batches"),
        (subclass(parts=4, micro_batches=2)(), "micro_batches"),
        (subclass(parts=property(lambda _: 4))(), "micro_batches"),
    ],
)
def test_removed_name_is_rejected_with_its_successor(task, successor):
    with pytest.raises(OperatorError) as raised:
        validate_members(task, trains=True)
    assert successor in raised.value.remedy
    assert raised.value.kind == "code"


@pytest.mark.parametrize(
    "task",
    [
        Plain(parts=["head", "tail"], right=nn.Identity()),
        subclass(right=lambda self: "side")(),
        subclass(right=count_none, count_correct=count_none)(),
        subclass(right=count_none, count_correct=call_right)(),
        Plain(parts=2, micro_batches=2, largest_gradient=0.5, max_grad_norm=0.5),
        subclass(parts=4)(micro_batches=2),
        subclass(fit=lambda *_: None, parts=4, largest_gradient=1.0, micro_batches=["a"])(),
    ],
)
def test_name_that_changes_nothing_is_accepted(task):
    validate_members(task, trains=True)


def test_evaluation_rejects_only_the_removed_method():
    validate_members(Plain(parts=4, largest_gradient=1.0), trains=False)
    with pytest.raises(OperatorError):
        validate_members(subclass(right=count_none)(), trains=False)


@pytest.mark.parametrize("members", [{"max_grad_norm": 0}, {"micro_batches": [1]}, {"count_correct": 0}])
def test_member_of_another_kind_is_rejected(members):
    with pytest.raises(OperatorError, match=next(iter(members))):
        validate_members(Plain(**members), trains=True)


def test_task_with_removed_name_loads_for_an_export_but_gets_no_trainer(tmp_path, monkeypatch):
    monkeypatch.setattr(task_loader.task_code, "verify_requirements", lambda *_: None)
    study = Study("s", task=TaskSettings(f"{__name__}:make"))

    assert task_loader.load(study.task, Data(), tmp_path).parts == 2
    with pytest.raises(OperatorError, match="micro_batches"):
        create_trainer(study, {study.task.data: Data()}, Machine(), tmp_path, None)


def test_removed_name_that_a_hook_sets_fails_the_round():
    def schedule(self, round_, share):
        self.largest_gradient = 0.1
        return 1.0

    trainer = Trainer(Training(), subclass(schedule=schedule)())
    with pytest.raises(OperatorError, match="max_grad_norm"):
        trainer.train(trainer.initial_model(), round=1, stop=Event())
