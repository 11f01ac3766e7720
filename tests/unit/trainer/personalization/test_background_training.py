"""Local-only training in the background, and the conditions under which it does not run."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from appliance.common.clock import system_clock
from appliance.common.ids import compute_digest
from appliance.consent.approvals import Approvals
from appliance.protocol.settings import Rounds, Training
from appliance.protocol.study import Amends, Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.personalization import background_training
from appliance.trainer.personalization.background_training import BackgroundTrainer
from appliance.trainer.personalization.ensemble import load_personalized
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore
from appliance.trainer.trainer import Trainer
from tests.end_to_end.process.waiting import until
from tests.unit.site.server import Node
from tests.unit.trainer.personalization.local_model_helpers import (
    OLD_WEIGHTS,
    STUDY,
    Large,
    Sums,
    samples,
    store_as_earlier_release,
)

pytestmark = pytest.mark.slow


class FakeTaskProcess:
    """A fake task process that hosts the background trainer."""

    def __init__(self, directory: Path) -> None:
        self.node = Node(directory / "state")
        self.directory = directory / "trainer"
        self.store = LocalModelStore(self.directory)
        self.approvals = Approvals(directory, "ask")
        self.approvals.add(STUDY, "alice")
        self.exited = threading.Event()
        self.loaded: list[str] = []
        self.background = self.create_background()

    def create_background(self, *, enabled: bool = True) -> BackgroundTrainer:
        return BackgroundTrainer(
            self.approvals, self.load_study, self.node.socket, self.directory, self.exited.set, enabled=enabled
        )

    def load_study(self, study: Study, task: Sums | None = None) -> None:
        self.loaded.append(study.name)
        trainer = Trainer(study.training, task or Sums(samples(120), samples(40, 1)))
        self.background.on_study_loaded(
            study, LocalModel(trainer, study, self.directory, save_interval_s=0, clock=system_clock)
        )

    def add_pending_comparison(self, study: Study = STUDY) -> None:
        """Record a study that ended before this site compared its local model with the global one."""
        model = Trainer(study.training, Sums(samples(120), samples(40, 1))).initial_model()
        self.store.put(LocalModelRecord(study, waiting=(self.node.models.put(model),)))


@pytest.fixture
def process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeTaskProcess]:
    for name, seconds in (("POLL_INTERVAL_S", 0.05), ("RETRY_INTERVAL_S", 0.02), ("DELETION_GRACE_S", 0.2)):
        monkeypatch.setattr(background_training, name, seconds)
    process = FakeTaskProcess(tmp_path)
    with process.node:
        process.background.start()
        yield process
        assert process.background.stop()


def test_unfinished_comparison_is_completed_when_cluster_is_idle(process: FakeTaskProcess) -> None:
    process.add_pending_comparison()
    process.node.set_idle_policy(studies={STUDY.name: STUDY.digest})
    record = until(lambda: _compared_record(process), "the local model is trained and compared")
    assert record.model is not None
    assert process.node.evaluations.get(STUDY.name) is not None
    assert not process.exited.is_set()


def test_local_model_of_earlier_release_is_retrained_when_cluster_is_idle(process: FakeTaskProcess) -> None:
    digest = process.node.models.put(Trainer(STUDY.training, Sums(samples(120), samples(40, 1))).initial_model())
    store_as_earlier_release(process.directory, digest)
    process.node.set_idle_policy(studies={STUDY.name: STUDY.digest})
    until(lambda: not (record := process.store.get(STUDY.name)).is_outdated and not record.waiting, "retrained")
    assert load_personalized(process.directory, STUDY.name, digest).weights != OLD_WEIGHTS


def _compared_record(process: FakeTaskProcess) -> LocalModelRecord | None:
    record = process.store.get(STUDY.name)
    return record if record is not None and record.parts else None


def test_process_exits_before_loading_data_of_another_study(process: FakeTaskProcess) -> None:
    other = Study("other")
    process.load_study(other)
    process.add_pending_comparison()
    process.node.set_idle_policy(studies={STUDY.name: STUDY.digest}, is_idle=False)
    process.approvals.add(other, "alice")
    assert not process.exited.wait(0.3), "an active study needs this process for its next round"
    process.node.set_idle_policy(studies={STUDY.name: STUDY.digest})
    assert process.exited.wait(10)


@pytest.mark.parametrize("obstacle", ["hours", "approval", "unknown", "another study", "initial model"])
def test_background_training_does_not_run_unless_allowed_and_idle(process: FakeTaskProcess, obstacle: str) -> None:
    process.add_pending_comparison()
    if obstacle == "approval":
        process.approvals.remove(STUDY)
    if obstacle == "initial model":  # no study is training yet, but a user is waiting for one to start
        process.node.assign(WorkOrder("first", 0, None, Study("other")))
        until(lambda: process.node.queue.unfinished, "the order is enqueued")
    process.node.set_idle_policy(
        studies=None if obstacle == "unknown" else {STUDY.name: STUDY.digest},
        may_train=obstacle != "hours",
        is_idle=obstacle != "another study",
    )
    assert not process.exited.wait(0.3)
    assert not process.loaded
    assert _compared_record(process) is None
    assert process.store.get(STUDY.name) is not None


def _wait_for_checks(process: FakeTaskProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait until the background thread has begun and finished a check for pending work."""
    checks, poll = [], process.background._poll
    monkeypatch.setattr(process.background, "_poll", lambda *args: checks.append(poll(*args)))
    until(lambda: checks, "the background thread checks for pending work")


def test_small_model_is_trained_while_study_trains(process: FakeTaskProcess) -> None:
    process.add_pending_comparison()
    process.load_study(STUDY)
    process.node.set_idle_policy(studies={STUDY.name: STUDY.digest}, is_idle=False)
    until(lambda: _compared_record(process), "the local model is trained and compared")


def test_large_model_is_trained_only_while_cluster_is_idle(
    process: FakeTaskProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_training, "PERMISSION_CHECK_INTERVAL_S", 0.01)
    endless = Study("endless", rounds=Rounds(last=10_000_000), training=Training(learning_rate=1e-5))
    task, studies = Large(samples(120), samples(40, 1)), {endless.name: endless.digest}
    process.approvals.add(endless, "alice")
    process.add_pending_comparison(endless)
    process.load_study(endless, task)
    process.node.set_idle_policy(studies=studies, is_idle=False)
    _wait_for_checks(process, monkeypatch)
    assert task.steps == 0
    process.node.set_idle_policy(studies=studies)
    until(lambda: task.steps, "local-only training starts")
    process.node.set_idle_policy(studies=studies, is_idle=False)
    until(lambda: not (process.directory / "own" / "endless.trying").exists(), "local-only training stops")
    assert process.store.get(endless.name).model is None


def test_unfinished_comparison_is_not_resumed_if_personalization_is_off(
    process: FakeTaskProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert process.background.stop()
    process.add_pending_comparison()
    process.node.set_idle_policy(studies={STUDY.name: STUDY.digest})
    process.background = process.create_background(enabled=False)
    process.background.start()
    _wait_for_checks(process, monkeypatch)
    assert not process.loaded
    assert process.store.get(STUDY.name).waiting


def test_local_model_of_deleted_study_is_removed(process: FakeTaskProcess) -> None:
    process.load_study(Study("other"))
    kept = Study("kept")
    for study in (STUDY, kept):
        process.store.put(LocalModelRecord(study, model=process.store.put_model(study.name, b"weights")))
    process.node.set_idle_policy(studies=None)
    assert not process.exited.wait(0.5), "a node without a leader may not know the list of studies yet"
    assert process.store.records().keys() == {STUDY.name, "kept"}
    amended = Study("kept", amends=Amends(2, kept.digest, kept.digest))
    process.node.set_idle_policy(studies={"kept": amended.digest}, revisions={"kept": (kept.digest, amended.digest)})
    until(lambda: process.store.get(STUDY.name) is None, "it is removed")
    assert process.store.records().keys() == {"kept"}
    names = {path.name for path in (process.directory / "own").iterdir()}
    assert names == {"kept.json", "kept.checks", "kept.safetensors"}
    assert compute_digest(b"weights") == process.store.records()["kept"].model
