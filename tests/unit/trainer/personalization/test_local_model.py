"""A site's local model: interruptible training, restarts, failures, and comparison with the global model."""

import gc
import itertools
from collections.abc import Callable
from pathlib import Path
from threading import Event
from unittest.mock import patch

import msgspec
import pytest
import torch
from torch import nn

from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.protocol.model_metadata import Gain
from appliance.protocol.settings import TaskSettings, Training
from appliance.protocol.study import Study
from appliance.trainer.personalization.ensemble import load_personalized
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.personalization.local_training import LocalTraining
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore
from appliance.trainer.personalization.study_loss import Interrupted
from appliance.trainer.task import Samples, Task
from appliance.trainer.trainer import Trainer
from tests.unit.trainer.personalization.local_model_helpers import (
    OLD_WEIGHTS,
    STUDY,
    Large,
    SumRegression,
    Sums,
    samples,
    store_as_earlier_release,
)

pytestmark = pytest.mark.slow


class CustomLoop(Sums):
    """Uses a custom training loop."""

    def fit(self, network: nn.Module, settings: Training, tell: Callable[[float], None]) -> None:
        optimizer = torch.optim.SGD(network.parameters(), 0.5)
        for done in range(5):
            optimizer.zero_grad()
            rows, targets = next(self.training.batches([torch.arange(len(self.training))]))
            self.loss(network(rows.to(self.device)), targets.to(self.device)).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            tell(done / 5)


class LargeCustomLoop(Large, CustomLoop):
    pass


class Site:
    """A ``LocalModel`` with a fake node's model store."""

    def __init__(self, directory: Path, task: Task | None = None, save_s: float = 0.0) -> None:
        self.task = task or Sums(samples(120), samples(40, 1))
        self.trainer = Trainer(STUDY.training, self.task)
        self.local_model = LocalModel(self.trainer, STUDY, directory, save_interval_s=save_s, clock=system_clock)
        self.store = LocalModelStore(directory)
        self.models: dict[Digest, bytes] = {}
        self.gains: list[Gain] = []

    def add_global_model(self, seed: int = 1) -> Digest:
        """Enqueue a global model, trained for one round on other data, and return its digest."""
        kind = SumRegression if isinstance(self.task, SumRegression) else Sums
        trainer = Trainer(Training(learning_rate=0.02, seed=seed), kind(samples(400, 2, kind), samples(40, 3, kind)))
        trained = trainer.train(trainer.initial_model(), round=1, stop=Event())
        assert trained is not None
        digest = compute_digest(trained.weights)
        self.models[digest] = trained.weights
        self.local_model.enqueue(digest)
        return digest

    def run(self, stop: Event | None = None) -> LocalModelRecord | None:
        self.local_model.run(stop or Event(), self.models.get, self.gains.append)
        return self.store.get(STUDY.name)


class SetAfterPolls(Event):
    """An event that becomes set after it has been polled the given number of times."""

    def __init__(self, times: int) -> None:
        super().__init__()
        self._left = times

    def is_set(self) -> bool:
        self._left -= 1
        return self._left < 0


def test_site_trains_local_model_and_compares_each_global_model(tmp_path: Path) -> None:
    site = Site(tmp_path)
    first = site.add_global_model()
    record = site.run()
    assert record is not None
    assert record.parts.keys() == {first}
    assert compute_digest((tmp_path / "own" / "sums.safetensors").read_bytes()) == record.model
    [gain] = site.gains
    assert gain.model == first
    assert gain.alone is not None
    assert gain.own is not None
    assert gain.alone.samples == gain.own.samples == gain.together.samples == 40
    assert gain.own.loss == pytest.approx(gain.alone.loss - gain.saved, abs=1e-4)
    second = site.add_global_model(seed=2)
    assert {*(site.run() or record).parts} == {first, second}
    assert len(site.gains) == 2
    files = [path for path in (tmp_path / "own").rglob("*") if path.is_file()]
    assert {path.name for path in files} == {"sums.json", "sums.checks", "sums.safetensors", "sums.logits"}
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}


@pytest.mark.parametrize("save_s", [0.0, 1e-9], ids=["in memory", "on disk"])
def test_interrupted_training_reaches_same_loss_as_uninterrupted(tmp_path: Path, save_s: float) -> None:
    """Rounds interrupt the training; with checkpoints on disk, the process also restarts."""
    whole, parts = Site(tmp_path / "whole"), Site(tmp_path / "parts", save_s=save_s)
    whole.add_global_model()
    whole.run()
    digest = parts.add_global_model()
    for _ in range(200):
        record = parts.run(SetAfterPolls(9))
        parts.trainer.network.load(parts.models[digest])  # a round overwrites the shared network
        if record is not None and (record.parts or record.rejected):
            break
        if save_s:
            models, parts = parts.models, Site(tmp_path / "parts", save_s=save_s)
            parts.models = models
    interrupted, uninterrupted = parts.gains[0].alone, whole.gains[0].alone
    assert interrupted is not None
    assert uninterrupted is not None
    assert interrupted.loss == pytest.approx(uninterrupted.loss, abs=0.05)


@pytest.mark.parametrize("kind", [Large, LargeCustomLoop])
def test_interrupted_large_model_holds_no_memory_and_resumes_from_disk(tmp_path: Path, kind: type[Large]) -> None:
    whole, parts = (Site(tmp_path / name, kind(samples(120), samples(40, 1)), 1e-9) for name in ("whole", "parts"))
    whole.add_global_model()
    whole.run()
    digest = parts.add_global_model()
    stop = Event()
    stop.is_set = lambda: parts.task.steps >= whole.task.steps // 2
    parts.run(stop)
    assert not parts.gains
    with pytest.raises(OperatorError, match="until no study is training"):
        load_personalized(tmp_path / "parts", STUDY.name, digest)
    assert not [each for each in gc.get_objects() if type(each) is LocalTraining and each._trainer is parts.trainer]
    other = Study("other", rounds=STUDY.rounds)  # a small study trains in between
    small = Trainer(other.training, Sums(samples(120), samples(40, 1)))
    LocalModel(small, other, tmp_path / "parts", save_interval_s=0, clock=system_clock).run(Event(), {}.get, print)
    parts.task.steps = 0
    parts.run()
    assert 0 < parts.task.steps < whole.task.steps
    assert parts.gains[0].alone.loss == pytest.approx(whole.gains[0].alone.loss, abs=0.05)
    assert load_personalized(tmp_path / "parts", STUDY.name, digest)


def test_removing_study_removes_unfinished_training_of_large_model(tmp_path: Path) -> None:
    site = Site(tmp_path, Large(samples(120), samples(40, 1)), 1e-9)
    site.add_global_model()
    site.run(SetAfterPolls(9))
    assert list(tmp_path.rglob("checkpoint"))
    site.store.remove(STUDY.name)
    assert not list((tmp_path / "own").iterdir())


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
    site.add_global_model()
    record = site.run()
    assert record is not None
    assert (record.model, record.why, record.parts) == (None, reason, {})
    [gain] = site.gains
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
    site.add_global_model()
    site.run()
    record = site.store.get(STUDY.name)
    assert record is not None
    assert record.why == "local-only training failed: a bug in the task"
    steps = task.steps
    site.run()
    assert task.steps == steps


def test_training_is_not_retried_after_two_crashes(tmp_path: Path) -> None:
    for _ in range(2):
        assert LocalModelStore(tmp_path).begin_attempt(STUDY.name) < 2  # and then the process crashes
    site = Site(tmp_path)
    site.add_global_model()
    record = site.run()
    assert record is not None
    assert record.why == "local-only training crashed the trainer process twice; see its log"


def test_regression_compares_models_without_ensemble(tmp_path: Path) -> None:
    site = Site(tmp_path, SumRegression(samples(120, 0, SumRegression), samples(40, 1, SumRegression)))
    site.add_global_model()
    record = site.run()
    assert record is not None
    assert record.model is not None
    assert record.parts == {}
    [gain] = site.gains
    assert gain.alone is not None
    assert gain.own is None
    assert gain.saved == pytest.approx(gain.alone.loss - gain.together.loss, rel=1e-4)


def test_local_model_trains_with_custom_loop(tmp_path: Path) -> None:
    site = Site(tmp_path, CustomLoop(samples(120), samples(40, 1)))
    site.add_global_model()
    for _ in itertools.repeat(None, 100):
        record = site.run(SetAfterPolls(30))
        if record is not None and (record.parts or record.rejected):
            break
    assert site.gains[0].alone is not None
    assert site.gains[0].alone.accuracy > 0.8


def test_round_on_changed_data_replaces_local_model(tmp_path: Path) -> None:
    site = Site(tmp_path)
    digest = site.add_global_model()
    before = site.run()
    later = Site(tmp_path, Sums(samples(150), samples(40, 1)))
    later.models = site.models
    newer = later.add_global_model(seed=2)
    now = later.run()
    assert now.model != before.model
    assert now.parts.keys() == {digest, newer}


def test_export_after_last_round_changes_no_prediction(tmp_path: Path) -> None:
    site = Site(tmp_path)
    compared = site.add_global_model()
    site.run()
    queued = site.add_global_model(seed=2)
    before = load_personalized(tmp_path, STUDY.name, compared)

    later = Site(tmp_path, Sums(samples(150), samples(40, 1)))
    later.models = site.models
    assert not later.run().waiting

    assert load_personalized(tmp_path, STUDY.name, compared) == before
    with pytest.raises(OperatorError, match="rows changed"):
        load_personalized(tmp_path, STUDY.name, queued)
    assert not later.local_model.has_pending_work


def test_export_before_local_training_leaves_the_global_model_until_a_further_round(tmp_path: Path) -> None:
    site = Site(tmp_path)
    digest = site.add_global_model()
    site.local_model.has_later_rows = True
    assert site.run().model is None
    with pytest.raises(OperatorError, match="rows changed"):
        load_personalized(tmp_path, STUDY.name, digest)

    newer = site.add_global_model(seed=2)
    assert newer in site.run().parts


def test_global_model_deleted_from_node_is_skipped(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.models.pop(site.add_global_model())
    kept = site.add_global_model(seed=2)
    record = site.run()
    assert record is not None
    assert (record.waiting, {*record.parts}) == ((), {kept})


def test_weights_of_earlier_release_predict_until_refitted(tmp_path: Path) -> None:
    other = Site(tmp_path / "other")
    digest = other.add_global_model()
    store_as_earlier_release(tmp_path, digest)
    site = Site(tmp_path)
    site.models = other.models
    task = Sums(samples(120), samples(40, 1))
    old = load_personalized(tmp_path, STUDY.name, digest, task)
    assert old.weights == OLD_WEIGHTS
    for _ in range(2):  # before and after this release has rewritten the record
        assert load_personalized(tmp_path, STUDY.name, digest, task) == old
        site.add_global_model(seed=2)
    with patch.object(LocalModel, "_compare_next", side_effect=Interrupted):
        assert not site.run().is_outdated
    assert load_personalized(tmp_path, STUDY.name, digest, task) == old
    site.run()
    assert not list(tmp_path.glob("own/replaced/*"))
    other.run()
    assert load_personalized(tmp_path, STUDY.name, digest) == load_personalized(tmp_path / "other", STUDY.name, digest)
    assert not list(tmp_path.rglob("*.unreadable"))


@pytest.mark.parametrize("hook", ["loss", "schedule"])
def test_local_model_of_earlier_release_is_unused_if_it_ignored_a_hook(tmp_path: Path, hook: str) -> None:
    store_as_earlier_release(tmp_path, digest := compute_digest(b"global"))
    task = type("Custom", (Sums,), {hook: lambda *_: 0.5})(samples(120), samples(40, 1))
    with pytest.raises(OperatorError, match="earlier release"):
        load_personalized(tmp_path, STUDY.name, digest, task)


def test_local_model_of_earlier_release_is_unused_if_it_ignored_class_weights(tmp_path: Path) -> None:
    store_as_earlier_release(tmp_path, digest := compute_digest(b"global"))
    store = LocalModelStore(tmp_path)

    def load_with(**options):
        task = TaskSettings("tabular", options={"label": "y", "classes": ["a", "b"], "numbers": ["x"], **options})
        store.put(msgspec.structs.replace(store.get(STUDY.name), study=Study(STUDY.name, task=task)))
        return load_personalized(tmp_path, STUDY.name, digest)

    assert load_with().weights == load_with(class_weights=[2, 2]).weights == OLD_WEIGHTS
    with pytest.raises(OperatorError, match="earlier release"):
        load_with(class_weights=[1, 9])


def test_record_has_only_fields_that_previous_release_reads(tmp_path: Path) -> None:
    site = Site(tmp_path)
    digest = site.add_global_model()
    record = msgspec.structs.replace(site.run(), rejected={digest: "worse"}, is_outdated=True)
    site.store.put(record)
    assert site.store.get(STUDY.name) == record
    fields = msgspec.json.decode((tmp_path / "own" / "sums.json").read_bytes())
    assert fields.keys() <= {"study", "rows", "model", "kind", "why", "parts", "waiting"}
    assert [path.name for path in (tmp_path / "own").glob("*.json")] == ["sums.json"]


@pytest.mark.parametrize("change", ["validation set", "logits", "checks"])
def test_local_model_is_retrained_if_its_validation_logits_are_stale(tmp_path: Path, change: str) -> None:
    site = Site(tmp_path)
    site.add_global_model()
    site.run()
    size = 50 if change == "validation set" else 40
    if size == 40:
        (tmp_path / "own" / f"sums.{change}").write_bytes(b"damaged")
    later = Site(tmp_path, Sums(samples(120), samples(size, 1)))
    later.models = site.models
    later.add_global_model(seed=2)
    later.run()
    assert [gain.alone.samples for gain in later.gains] == [size, size]


def test_unreadable_record_is_quarantined(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.add_global_model()
    site.run()
    path = tmp_path / "own" / "sums.json"
    path.write_bytes(msgspec.json.encode({"study": "from a newer version"}))
    assert LocalModelStore(tmp_path).get("sums") is None
    assert (tmp_path / "own" / "sums.json.unreadable").exists()
