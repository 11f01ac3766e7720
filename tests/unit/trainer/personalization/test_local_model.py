"""A site's local model: interruptible training, restarts, failures, and comparison with the global model."""

import itertools
from collections.abc import Callable
from pathlib import Path
from threading import Event

import msgspec
import pytest
import torch
from torch import nn

from appliance.common.clock import system_clock
from appliance.common.ids import Digest, compute_digest
from appliance.common.model_metadata import Gain
from appliance.common.settings import Rounds, Training
from appliance.common.study import Study
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer

STUDY = Study("sums", rounds=Rounds(last=6), training=Training(learning_rate=0.05, epochs=2, batch_size=16))


class Sums(Task):
    """Classifies whether the sum of three features is positive."""

    name = "sums"
    classes = 2

    def network(self) -> nn.Module:
        return nn.Linear(3, 2)


class Amounts(Sums):
    """Regresses the sum of three features."""

    classes = 0

    def loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return (outputs[:, 0] - targets).square().mean()


class ByItself(Sums):
    """Uses a custom training loop."""

    def fit(self, network: nn.Module, settings: Training, tell: Callable[[float], None]) -> None:
        steps = torch.optim.SGD(network.parameters(), 0.5)
        for done in range(5):
            steps.zero_grad()
            rows, targets = next(self.training.batches([torch.arange(len(self.training))]))
            self.loss(network(rows), targets).backward()  # type: ignore[no-untyped-call]
            steps.step()
            tell(done / 5)


def samples(rows: int, seed: int = 0, kind: type[Task] = Sums) -> Samples:
    features = torch.randn(rows, 3, generator=torch.Generator().manual_seed(seed))
    sums = features.sum(1)
    return Samples(features, sums if kind is Amounts else (sums > 0).long())


class Site:
    """A ``LocalModel`` with a fake node's model store."""

    def __init__(self, folder: Path, task: Task | None = None, save_s: float = 0.0) -> None:
        self.task = task or Sums(samples(120), samples(40, 1))
        self.trainer = Trainer(STUDY.training, self.task)
        self.own = LocalModel(self.trainer, STUDY, folder, save_interval_s=save_s, clock=system_clock)
        self.folder = LocalModelStore(folder)
        self.models: dict[Digest, bytes] = {}
        self.told: list[Gain] = []

    def common(self, seed: int = 1) -> Digest:
        """Enqueue a global model, trained for one round on other data, and return its digest."""
        kind = Amounts if isinstance(self.task, Amounts) else Sums
        made = Trainer(Training(learning_rate=0.02, seed=seed), kind(samples(400, 2, kind), samples(40, 3, kind)))
        trained = made.train(made.initial_model(), round=1, stop=Event())
        assert trained is not None
        digest = compute_digest(trained.weights)
        self.models[digest] = trained.weights
        self.own.enqueue(digest)
        return digest

    def work(self, stop: Event | None = None) -> LocalModelRecord | None:
        self.own.run(stop or Event(), self.models.get, self.told.append)
        return self.folder.get(STUDY.name)


class After(Event):
    """An event that becomes set after it has been polled the given number of times."""

    def __init__(self, times: int) -> None:
        super().__init__()
        self._left = times

    def is_set(self) -> bool:
        self._left -= 1
        return self._left < 0


def test_site_trains_local_model_and_compares_each_global_model(tmp_path: Path) -> None:
    site = Site(tmp_path)
    first = site.common()
    own = site.work()
    assert own is not None
    assert own.parts.keys() == {first}
    assert compute_digest((tmp_path / "own" / "sums.safetensors").read_bytes()) == own.model
    [gain] = site.told
    assert gain.model == first
    assert gain.alone is not None
    assert gain.own is not None
    assert gain.alone.samples == gain.own.samples == gain.together.samples == 40
    assert gain.own.loss == pytest.approx(gain.alone.loss - gain.saved, abs=1e-4)
    second = site.common(seed=2)
    assert {*(site.work() or own).parts} == {first, second}
    assert len(site.told) == 2
    files = [path for path in (tmp_path / "own").rglob("*") if path.is_file()]
    assert {path.name for path in files} == {"sums.json", "sums.safetensors"}
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}


@pytest.mark.parametrize("save_s", [0.0, 1e-9], ids=["in memory", "on disk"])
def test_interrupted_training_reaches_same_loss_as_uninterrupted(tmp_path: Path, save_s: float) -> None:
    """Rounds interrupt the training; with checkpoints on disk, the process also restarts."""
    whole, parts = Site(tmp_path / "whole"), Site(tmp_path / "parts", save_s=save_s)
    whole.common()
    whole.work()
    digest = parts.common()
    for _ in range(200):
        own = parts.work(After(9))
        parts.trainer.network.load(parts.models[digest])  # a round overwrites the shared network
        if own is not None and own.parts:
            break
        if save_s:
            models, parts = parts.models, Site(tmp_path / "parts", save_s=save_s)
            parts.models = models
    in_pieces, at_once = parts.told[0].alone, whole.told[0].alone
    assert in_pieces is not None
    assert at_once is not None
    assert in_pieces.loss == pytest.approx(at_once.loss, abs=0.05)


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        (Sums(samples(8), samples(2)), "it has too few samples: 8 for training and 2 for validation"),
        (
            Sums(Samples(torch.randn(60, 3), torch.ones(60).long()), samples(20)),
            "all its training samples have the same class",
        ),
    ],
)
def test_site_with_insufficient_data_falls_back_to_global_model(tmp_path: Path, task: Task, reason: str) -> None:
    site = Site(tmp_path, task)
    site.common()
    own = site.work()
    assert own is not None
    assert (own.model, own.why, own.parts) == (None, reason, {})
    [gain] = site.told
    assert (gain.why, gain.alone, gain.own, gain.effective_metrics) == (reason, None, None, gain.together)


class Broken(Sums):
    """Raises an exception after 20 steps."""

    steps = 0

    def loss(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        self.steps += 1
        if self.steps > 20:
            raise ZeroDivisionError("a bug in the task")
        return super().loss(outputs, targets)


def test_failed_training_is_reported_and_not_retried(tmp_path: Path) -> None:
    task = Broken(samples(120), samples(40, 1))
    site = Site(tmp_path, task)
    site.common()
    site.work()
    own = site.folder.get(STUDY.name)
    assert own is not None
    assert own.why == "local-only training failed: a bug in the task"
    steps = task.steps
    site.work()
    assert task.steps == steps


def test_training_is_not_retried_after_two_crashes(tmp_path: Path) -> None:
    for _ in range(2):
        assert LocalModelStore(tmp_path).begin_attempt(STUDY.name) < 2  # and then the process crashes
    site = Site(tmp_path)
    site.common()
    own = site.work()
    assert own is not None
    assert own.why == "local-only training crashed the trainer process twice; see its log"


def test_regression_compares_models_without_ensemble(tmp_path: Path) -> None:
    site = Site(tmp_path, Amounts(samples(120, 0, Amounts), samples(40, 1, Amounts)))
    site.common()
    own = site.work()
    assert own is not None
    assert own.model is not None
    assert own.parts == {}
    [gain] = site.told
    assert gain.alone is not None
    assert gain.own is None
    assert gain.saved == pytest.approx(gain.alone.loss - gain.together.loss, rel=1e-4)


def test_local_model_trains_with_custom_loop(tmp_path: Path) -> None:
    site = Site(tmp_path, ByItself(samples(120), samples(40, 1)))
    site.common()
    for _ in itertools.repeat(None, 100):
        own = site.work(After(30))
        if own is not None and own.parts:
            break
    assert site.told[0].alone is not None
    assert site.told[0].alone.accuracy > 0.8


def test_local_model_is_retrained_when_data_changes(tmp_path: Path) -> None:
    site = Site(tmp_path)
    digest = site.common()
    before = site.work()
    later = Site(tmp_path, Sums(samples(150), samples(40, 1)))
    later.models = site.models
    now = later.work()
    assert before is not None
    assert now is not None
    assert now.model != before.model
    assert now.parts.keys() == {digest}


def test_global_model_deleted_from_node_is_skipped(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.models.pop(site.common())
    kept = site.common(seed=2)
    own = site.work()
    assert own is not None
    assert (own.waiting, {*own.parts}) == ((), {kept})


def test_unreadable_record_is_quarantined(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.common()
    site.work()
    path = tmp_path / "own" / "sums.json"
    path.write_bytes(msgspec.json.encode({"study": "from a newer version"}))
    assert LocalModelStore(tmp_path).get("sums") is None
    assert (tmp_path / "own" / "sums.json.unreadable").exists()
