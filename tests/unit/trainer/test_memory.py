"""The trainer makes no needless copies of a large model."""

import ctypes
import multiprocessing
import re
import threading
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch

from appliance.aggregation.serialization import parse, serialize
from appliance.common.ids import compute_digest
from appliance.protocol.settings import Machine, Training
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.process.study_session import Session
from appliance.trainer.process.unfinished_work import open_store
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer

pytestmark = pytest.mark.slow

WIDTH = 3500
MODEL_BYTES = 4 * WIDTH * WIDTH
"""Over 32 MiB, from which glibc returns freed memory to the kernel at once."""
STUDY = Study("wide", training=Training(batch_size=4))
BASE = compute_digest(b"base")


class Wide(Task):
    name = "wide"

    def __init__(self) -> None:
        samples = Samples(torch.ones(12, WIDTH), torch.zeros(12, dtype=torch.int64))
        super().__init__(samples, samples)

    def network(self) -> torch.nn.Module:
        return torch.nn.Linear(WIDTH, WIDTH, bias=False)


class Deep(Wide):
    """As large as ``Wide``, in tensors that glibc keeps after they are freed."""

    def __init__(self) -> None:
        samples = Samples(torch.ones(8, WIDTH // 7), torch.zeros(8, dtype=torch.int64))
        Task.__init__(self, samples, samples)

    def network(self) -> torch.nn.Module:
        return torch.nn.Sequential(*[torch.nn.Linear(WIDTH // 7, WIDTH // 7) for _ in range(49)])


def _memory(field: str) -> int:
    return 1024 * int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1])


def peak_in_models(run: Callable[[], object]) -> float:
    """Return how much the process grows at most during a call, in multiples of the model's size."""
    Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM (proc(5))
    before = _memory("VmRSS")
    run()
    return (_memory("VmHWM") - before) / MODEL_BYTES


def in_new_process(function, *arguments):
    """Return a call's result. Earlier tests leave gaps in the heap, in which glibc would place and keep a model."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(function, arguments)


def create_trainer() -> Trainer:
    trainer = Trainer(STUDY.training, Wide(), Machine(device="cpu"))
    trainer.train(trainer.initial_model(), round=0, stop=threading.Event())  # loads PyTorch's kernels
    return trainer


def test_loading_model_is_exact_and_makes_no_copy() -> None:
    trainer = create_trainer()
    weights = np.random.default_rng(0).random((WIDTH, WIDTH), np.float32)
    model = serialize({"weight": weights}, trainer.layout)
    assert peak_in_models(lambda: trainer.network.load(model)) < 0.5
    assert np.array_equal(parse(trainer.network.to_bytes(), trainer.layout)["weight"], weights)


def measure_round_with_checkpoints(directory: Path) -> float:
    trainer = create_trainer()
    session = Session(trainer, 0.5, directory, iter(range(1000)).__next__)  # a checkpoint is due after every batch
    order = WorkOrder("train", 1, BASE, STUDY)
    return peak_in_models(lambda: session.execute(order, trainer.network.to_bytes, lambda *_: ""))


@pytest.mark.release
def test_round_with_checkpoints_needs_only_gradients_and_optimizer_state(tmp_path: Path) -> None:
    assert in_new_process(measure_round_with_checkpoints, tmp_path) < 3.5
    assert list(tmp_path.glob("study-*"))


def measure_later_rounds(settings: dict[str, float]) -> float:
    task = Deep()
    for name, value in settings.items():
        setattr(task, name, value)
    trainer = Trainer(STUDY.training, task, Machine(device="cpu"))

    def train_round() -> None:
        trainer.train(trainer.network.to_bytes(), round=1, stop=threading.Event())

    train_round()  # loads PyTorch's kernels
    ctypes.CDLL(None).malloc_trim(0)
    return peak_in_models(lambda: [train_round() for _ in range(2)])


@pytest.mark.release
@pytest.mark.parametrize(("settings", "limit"), [({}, 3.6), ({"max_grad_norm": 1e-3}, 3.85)])
def test_later_rounds_of_a_deep_network_need_no_further_copy(settings: dict[str, float], limit: float) -> None:
    assert in_new_process(measure_later_rounds, settings) < limit


def check_resumed_round(directory: Path) -> None:
    trainer = create_trainer()
    session = Session(trainer, 300.0, directory, lambda: 0.0, report_interval_s=0.0)
    order, before, held = WorkOrder("train", 1, BASE, STUDY), _memory("VmRSS"), []
    session.execute(order, trainer.network.to_bytes, lambda fraction, _: "pause" if fraction else "")
    anonymous = _memory("RssAnon")
    checkpoint = open_store(directory, STUDY).load()
    assert len(checkpoint.tensors) > 3 * MODEL_BYTES
    assert _memory("RssAnon") - anonymous < MODEL_BYTES / 2, "the checkpoint is mapped, not read"
    del checkpoint

    def report(fraction: float, _: str) -> str:
        if fraction:  # the earlier reports are heartbeats while the checkpoint is verified
            held.append((fraction, (_memory("VmRSS") - before) / MODEL_BYTES))
        return ""

    session.execute(order, trainer.network.to_bytes, report)
    assert [fraction for fraction, _ in held] == [2 / 3, 1.0]
    assert max(models for _, models in held) < 2.5, "between mini-batches, only Adam's two moments are held"


@pytest.mark.release
def test_resumed_round_frees_its_checkpoint(tmp_path: Path) -> None:
    in_new_process(check_resumed_round, tmp_path)
