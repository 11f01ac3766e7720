"""Tasks: those that ship, plug-ins, and the sentences for what can't be one."""

import threading
from pathlib import Path
from typing import Literal

import pytest
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.common.settings import Data, Machine, TaskSettings, Training
from appliance.trainer import task_loader
from appliance.trainer.task import Samples
from appliance.trainer.task import Task as TaskBase
from appliance.trainer.task_code import code_digest
from appliance.trainer.trainer import Trainer

GO = threading.Event()


def learned(task: TaskBase, epochs: int = 3) -> float:
    trainer = Trainer(Training(epochs=epochs, batch_size=16, learning_rate=1e-2), task)
    result = trainer.train(trainer.initial_model(), round=1, stop=GO)
    assert result is not None
    return trainer.evaluate(result.weights).accuracy


def test_the_convolutional_task_learns_the_digits() -> None:
    task = task_loader.load(TaskSettings(name="cnn"), Data(shards=5), Path("unused"))
    assert sum(weight.numel() for weight in task.network().parameters()) == 52_138
    assert learned(task) > 0.6


def test_the_fingerprint_tells_what_may_not_be_averaged() -> None:
    def fingerprint(network: nn.Module, version: str = "1") -> str:
        task = _Odd(network)
        task.version = version
        return Trainer(Training(), task).fingerprint

    assert fingerprint(_Constant()).startswith("odd 1 (")
    assert fingerprint(_Constant()) == fingerprint(_Constant())
    assert len({fingerprint(_Constant()), fingerprint(_Constant(), "2"), fingerprint(_Statistics())}) == 3


def test_a_site_with_other_classes_has_another_task() -> None:
    def fingerprint(*names: str) -> str:
        task = _Odd(_Constant())
        task.class_names = names
        return Trainer(Training(), task).fingerprint

    assert fingerprint() == "odd 1 (edaac68ec50b)", "as it was before classes had names"
    assert fingerprint("cat", "dog") == fingerprint("cat", "dog")
    assert len({fingerprint(), fingerprint("cat", "dog"), fingerprint("dog", "cat"), fingerprint("cat", "fox")}) == 4


PLUG_IN = """
import torch
from appliance.trainer.task import Samples, Task

class Line(Task):
    name, version = "line", "7"
    def network(self):
        return torch.nn.Linear(1, 2)

def make(data, options, cache):
    x = torch.linspace(-1, 1, int(options["count"])).unsqueeze(1)
    samples = Samples(x, (x[:, 0] > 0).long())
    return Line(samples, samples, shard=data.shard)

def fails(data, options, cache):
    raise KeyError("nothing")

def named(data, options, cache):
    task = make(data, options, cache)
    task.classes, task.class_names = 2, options["names"]
    return task

def none(data, options, cache):
    return 3

number = 4
"""


def test_a_module_of_ones_own_is_a_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "line_task.py").write_text(PLUG_IN)
    monkeypatch.setattr("sys.path", list(__import__("sys").path))

    def load(name: str) -> TaskBase:
        options = {"count": 40, "names": ["left"]}
        settings = TaskSettings(name=name, code=code_digest("line_task:make", tmp_path), options=options)
        return task_loader.load(settings, Data(), tmp_path, tmp_path)

    assert learned(load("line_task:make"), epochs=20) > 0.9
    for name, sentence in (
        ("line_task:fails", "task.name: line_task:fails can't be made (KeyError: 'nothing')"),
        ("line_task:none", "made no appliance.trainer.task.Task, but int"),
        ("line_task:named", "the task line has 2 classes, and here it names others: left"),
        ("line_task:number", "line_task:number can't be made (TypeError: 'int' object is not callable)"),
        ("line_task:other", "line_task:other can't be made (AttributeError: "),
        ("no_such_module:make", "the module no_such_module is not on this machine"),
        ("unheard-of", "there is no task unheard-of; known are ann, cnn, tabular, or give MODULE:FACTORY"),
    ):
        with pytest.raises(OperatorError) as refusal:
            load(name)
        assert sentence in str(refusal.value)


class _Odd(TaskBase):
    name = "odd"

    def __init__(self, network: nn.Module) -> None:
        samples = Samples(torch.zeros(4, 3), torch.zeros(4, dtype=torch.int64))
        super().__init__(samples, samples)
        self._network = type(network)

    def network(self) -> nn.Module:
        return self._network()


class _Statistics(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(3, 3), nn.BatchNorm1d(3))


class _Constant(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(3, 2)
        self.register_buffer("scale", torch.full((3,), 2.0), persistent=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = self.layer(inputs * self.get_buffer("scale"))
        return found


def test_what_a_network_keeps_beside_its_state_has_its_value() -> None:
    trainer = Trainer(Training(), _Odd(_Constant()))
    assert {tensor.name for tensor in trainer.layout} == {"layer.weight", "layer.bias"}
    assert trainer.evaluate(trainer.initial_model()).samples == 4


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device")
def test_a_device_that_is_not_there_is_refused() -> None:
    with pytest.raises(OperatorError, match="PyTorch finds no CUDA device"):
        Trainer(Training(), _Odd(_Constant()), Machine(device="cuda"))


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_training_on_a_gpu_learns_as_on_the_cpu() -> None:
    task = task_loader.load(TaskSettings(), Data(shards=5), Path("unused"))
    results = []
    devices: tuple[Literal["cpu", "cuda"], ...] = ("cpu", "cuda")
    for device in devices:
        trainer = Trainer(Training(epochs=5), task, Machine(device=device))
        result = trainer.train(trainer.initial_model(), round=1, stop=GO)
        assert result is not None
        results.append(trainer.evaluate(result.weights))
    assert abs(results[0].accuracy - results[1].accuracy) < 0.03
    assert abs(results[0].loss - results[1].loss) < 0.1
