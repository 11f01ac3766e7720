"""Tasks that use ``right``, ``largest_gradient`` and ``parts`` behave as with the current names."""

import pytest
import torch
from torch import nn

from appliance.protocol.settings import Data
from appliance.trainer import released_names
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.trainer import Trainer
from p2pfl_node import Samples, Task, load
from tests.unit.trainer.test_any_model import SETTINGS, CustomTask, Tied, equal, trained

OUTPUTS = torch.eye(3)
TARGETS = torch.arange(3)
SETTING_NAMES = pytest.mark.parametrize(
    ("name", "released"), [("max_grad_norm", "largest_gradient"), ("micro_batches", "parts")]
)


class Plain(Task):
    name = "plain"

    def __init__(self, **attributes):
        super().__init__(Samples(OUTPUTS, TARGETS), Samples(OUTPUTS, TARGETS))
        for name, value in attributes.items():
            setattr(self, name, value)

    def network(self):
        return nn.Linear(3, 3)


def subclass(*bases, **members):
    return type("Subclass", bases, members)


def appending(digit, name, *bases, calls=None):
    """Return a class whose method ``name`` appends a digit to the result of ``super``."""

    def method(self, outputs, targets):
        return 10 * getattr(super(cls, self), calls or name)(outputs, targets) + digit

    cls = subclass(*bases, **{name: method})
    return cls


def counted(task):
    return released_names.count_correct(task, OUTPUTS, TARGETS)


def read(task, name):
    return getattr(released_names, name)(task)


@pytest.mark.parametrize("first", ["right", "count_correct"])
@pytest.mark.parametrize("mixin", ["right", "count_correct"])
@pytest.mark.parametrize("last", ["right", "count_correct"])
@pytest.mark.parametrize("calls", [None, "right"])
def test_overrides_of_either_name_run_once_and_in_order(first, mixin, last, calls):
    task = appending(6, last, appending(5, mixin), appending(4, first, Plain), calls=calls)()
    assert counted(task) == task.right(OUTPUTS, TARGETS) == task.count_correct(OUTPUTS, targets=TARGETS) == 3456
    assert released_names.overrides_count_correct(task)


def test_subclass_of_built_in_task_overrides_right(tmp_path):
    shard = load(Data(shards=20), tmp_path)
    assert counted(appending(4, "right", AnnTask)(shard)) == 34
    assert not released_names.overrides_count_correct(AnnTask(shard))


@pytest.mark.parametrize("name", ["right", "count_correct"])
def test_method_may_be_any_callable(name):
    def seven(outputs, targets):
        return 7

    assigned_later = subclass(Plain)
    setattr(assigned_later, name, staticmethod(seven))
    as_property = subclass(Plain, **{name: property(lambda _: seven)})
    assert [counted(task) for task in (Plain(**{name: seven}), assigned_later(), as_property())] == [7, 7, 7]


@pytest.mark.parametrize("is_inherited", [False, True])
def test_right_calls_helper_named_count_correct(is_inherited):
    helper = {"count_correct": lambda _, labels, targets: int((labels == targets).sum())}
    hook = {"right": lambda self, outputs, targets: self.count_correct(outputs.argmax(1), targets) - 1}
    cls = subclass(subclass(Plain, **helper), **hook) if is_inherited else subclass(Plain, **helper, **hook)
    assert counted(cls()) == 2


def test_helper_named_count_correct_calls_right():
    assert counted(subclass(Plain, count_correct=lambda self, *batch: self.right(*batch))()) == 3


def test_helper_with_other_parameters_keeps_its_meaning():
    parent = subclass(Plain, count_correct=lambda _, loader: len(loader))
    assert counted(parent()) == parent().right(OUTPUTS, TARGETS) == 3
    assert not released_names.overrides_count_correct(parent())

    child = appending(4, "right", parent)()
    assert (counted(child), child.count_correct([0])) == (34, 1)


@SETTING_NAMES
def test_setting_is_read_under_both_names_however_it_is_defined(name, released):
    for used in (name, released):
        tasks = [
            Plain(**{used: 4}),
            subclass(Plain, **{used: 4})(),
            subclass(Plain, **{used: property(lambda _: 4)})(),
            subclass(subclass(**{used: 4}), Plain)(),
        ]
        for task in tasks:
            assert read(task, name) == getattr(task, name) == getattr(task, released) == 4
            assert not list(released_names.describe_ignored(task))


@SETTING_NAMES
def test_nearest_setting_counts(name, released):
    for far, near in ((name, released), (released, name)):
        parent = subclass(Plain, **{far: 2})
        assert read(subclass(parent, **{near: 4})(), name) == read(parent(**{near: 4}), name) == 4


def test_property_extends_setting_of_other_name():
    class Doubled(subclass(Plain, micro_batches=2)):
        @property
        def parts(self):
            return 2 * super().parts

    assert released_names.micro_batches(Doubled()) == 4


@SETTING_NAMES
def test_task_with_both_settings_keeps_both(name, released):
    derived = property(lambda self: getattr(self, name) * 2)
    for task in (Plain(**{name: 2, released: 4}), subclass(Plain, **{released: derived})(**{name: 2})):
        assert (read(task, name), getattr(task, name)) == (4, 2)


@SETTING_NAMES
def test_setting_of_custom_loop_stays_its_own(name, released):
    default = getattr(Task, released)
    own_loop = subclass(Plain, fit=lambda *_: None)
    for task in (own_loop(**{name: 4}), subclass(own_loop, subclass(**{name: 4}))()):
        assert (read(task, name), getattr(task, released), getattr(task, name)) == (default, default, 4)
        assert not list(released_names.describe_ignored(task))
    assert read(own_loop(**{released: 4}), name) == 4


@pytest.mark.parametrize(("name", "value"), [("count_correct", 0), ("max_grad_norm", 0), ("micro_batches", [2])])
def test_value_of_another_kind_is_ignored_with_a_warning(name, value):
    task = Plain(**{name: value})
    assert (counted(task), read(task, "max_grad_norm"), read(task, "micro_batches")) == (3, None, 1)
    [warning] = released_names.describe_ignored(task)
    assert name in warning


@pytest.mark.slow
def test_released_names_give_same_model_evaluation_and_digests():
    released = CustomTask(Tied, parts=3, largest_gradient=0.1, right=lambda *_: 1)
    current = CustomTask(Tied, micro_batches=3, max_grad_norm=0.1, count_correct=lambda *_: 1)
    assert equal(trained(released), trained(current))
    assert not equal(trained(released), trained(CustomTask(Tied)))

    first, second, plain = (Trainer(SETTINGS, task) for task in (released, current, CustomTask(Tied)))
    model = plain.initial_model()
    assert first.evaluate(model) == second.evaluate(model) != plain.evaluate(model)
    assert first.config_digest == second.config_digest == plain.config_digest
