"""``federate_trainer`` refuses DeepSpeed and FSDP. Without a GPU, their trainers can't be built as a user would."""

import importlib

import pytest
from torch import nn

from appliance.common.errors import OperatorError
from p2pfl_node import federate_trainer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory"), pytest.mark.filterwarnings("ignore")]


def assert_refused_only_in_a_study(trainer, name):
    federate_trainer(trainer, train_samples=20)
    with pytest.raises(OperatorError) as failure:
        federate_trainer(trainer, train_samples=20, site="site.sock", study="s")
    assert name in failure.value.cause
    assert failure.value.remedy


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
@pytest.mark.parametrize("name", ["DeepSpeed", "FSDP"])
def test_lightning_strategy_and_its_subclasses_are_refused(package, name):
    trainer = importlib.import_module(package).Trainer(logger=False)
    base = getattr(importlib.import_module(f"{package}.strategies"), f"{name}Strategy")
    trainer._accelerator_connector.strategy = object.__new__(type("Own", (base,), {}))
    assert_refused_only_in_a_study(trainer, name)


@pytest.mark.parametrize("name", ["DeepSpeed", "FSDP"])
def test_hugging_face_trainer_with_a_plugin_is_refused(name):
    transformers = importlib.import_module("transformers")
    trainer = transformers.Trainer(nn.Linear(1, 1), transformers.TrainingArguments("output", report_to="none"))
    flag = f"is_{name.lower()}_enabled"
    assert not getattr(trainer, flag)
    setattr(trainer, flag, True)
    assert_refused_only_in_a_study(trainer, name)


@pytest.mark.parametrize("name", ["DeepSpeed", "FSDP"])
def test_hugging_face_trainer_under_accelerate_launch_is_refused(name, monkeypatch):
    transformers = importlib.import_module("transformers")
    trainer = transformers.Trainer(nn.Linear(1, 1), transformers.TrainingArguments("output", report_to="none"))
    monkeypatch.setenv(f"ACCELERATE_USE_{name.upper()}", "true")
    assert_refused_only_in_a_study(trainer, name)
