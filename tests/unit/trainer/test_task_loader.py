"""Loading built-in tasks and plug-ins, task fingerprints, and device selection."""

import threading
from pathlib import Path
from typing import Literal

import pytest
import torch
from torch import nn

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, Machine, TaskSettings, Training
from appliance.trainer.loading import task_loader
from appliance.trainer.loading.task_code import code_digest
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer

NEVER_STOP = threading.Event()


def accuracy_after_training(task: Task, epochs: int = 3) -> float:
    trainer = Trainer(Training(epochs=epochs, batch_size=16, learning_rate=1e-2), task)
    result = trainer.train(trainer.initial_model(), round=1, stop=NEVER_STOP)
    assert result is not None
    return trainer.evaluate(result.weights).accuracy


@pytest.mark.slow
def test_cnn_task_learns_digits() -> None:
    task = task_loader.load(TaskSettings(name="cnn"), Data(shards=5), Path("unused"))
    assert sum(weight.numel() for weight in task.network().parameters()) == 52_138
    assert accuracy_after_training(task) > 0.6


def test_fingerprint_depends_on_task_version_and_network() -> None:
    def fingerprint(network: nn.Module, version: str = "1") -> str:
        task = _StubTask(network)
        task.version = version
        return Trainer(Training(), task).fingerprint

    assert fingerprint(_WithBuffer()).startswith("odd 1 (")
    assert fingerprint(_WithBuffer()) == fingerprint(_WithBuffer())
    assert len({fingerprint(_WithBuffer()), fingerprint(_WithBuffer(), "2"), fingerprint(_WithBatchNorm())}) == 3


def test_fingerprint_depends_on_class_names_and_their_order() -> None:
    def fingerprint(*names: str) -> str:
        task = _StubTask(_WithBuffer())
        task.class_names = names
        return Trainer(Training(), task).fingerprint

    assert fingerprint() == "odd 1 (edaac68ec50b)", "compatible with versions that have no class names"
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

class Unnamed(Task):
    network = Line.network

def unnamed(data, options, cache):
    samples = make(data, options, cache).training
    return Unnamed(samples, samples)

def none(data, options, cache):
    return 3

number = 4
"""


def test_plugin_task_loads_and_invalid_factories_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "line_task.py").write_text(PLUG_IN)
    monkeypatch.setattr("sys.path", list(__import__("sys").path))

    def load(name: str) -> Task:
        options = {"count": 40, "names": ["left"]}
        settings = TaskSettings(name=name, code=code_digest("line_task:make", tmp_path), options=options)
        return task_loader.load(settings, Data(), tmp_path, tmp_path)

    assert accuracy_after_training(load("line_task:make"), epochs=20) > 0.9
    for name, message in (
        ("line_task:fails", "task.name: line_task:fails can't be created (KeyError: 'nothing')"),
        ("line_task:none", "returned int, not an appliance.trainer.task.Task"),
        ("line_task:unnamed", "returned a task without a name"),
        ("line_task:named", "2 classes, but its class_names are: left"),
        ("line_task:number", "line_task:number can't be created (TypeError: 'int' object is not callable)"),
        ("line_task:other", "line_task:other can't be created (AttributeError: "),
        ("no_such_module:make", "the module no_such_module is not on this machine"),
        ("unheard-of", "no task unheard-of; use one of ann, cnn, image-classification, tabular, or MODULE:FACTORY"),
    ):
        with pytest.raises(OperatorError) as raised:
            load(name)
        assert message in str(raised.value)


class _StubTask(Task):
    name = "odd"

    def __init__(self, network: nn.Module) -> None:
        samples = Samples(torch.zeros(4, 3), torch.zeros(4, dtype=torch.int64))
        super().__init__(samples, samples)
        self._network = type(network)

    def network(self) -> nn.Module:
        return self._network()


class _WithBatchNorm(nn.Sequential):
    def __init__(self) -> None:
        super().__init__(nn.Linear(3, 3), nn.BatchNorm1d(3))


class _WithBuffer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(3, 2)
        self.register_buffer("scale", torch.full((3,), 2.0), persistent=False)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.layer(inputs * self.get_buffer("scale"))
        return outputs


def test_non_persistent_buffer_is_usable_but_not_shared() -> None:
    trainer = Trainer(Training(), _StubTask(_WithBuffer()))
    assert {tensor.name for tensor in trainer.layout} == {"layer.weight", "layer.bias"}
    assert trainer.evaluate(trainer.initial_model()).samples == 4


@pytest.mark.may_skip
@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device")
def test_cuda_device_is_rejected_when_unavailable() -> None:
    with pytest.raises(OperatorError, match=r"trainer\.device is cuda"):
        Trainer(Training(), _StubTask(_WithBuffer()), Machine(device="cuda"))


@pytest.mark.may_skip
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_gpu_training_matches_cpu_training() -> None:
    task = task_loader.load(TaskSettings(), Data(shards=5), Path("unused"))
    results = []
    devices: tuple[Literal["cpu", "cuda"], ...] = ("cpu", "cuda")
    for device in devices:
        trainer = Trainer(Training(epochs=5), task, Machine(device=device))
        result = trainer.train(trainer.initial_model(), round=1, stop=NEVER_STOP)
        assert result is not None
        results.append(trainer.evaluate(result.weights))
    assert abs(results[0].accuracy - results[1].accuracy) < 0.03
    assert abs(results[0].loss - results[1].loss) < 0.1
