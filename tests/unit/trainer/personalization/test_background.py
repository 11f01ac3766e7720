"""Local-only training in the background, and the conditions under which it does not run."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from appliance.common.clock import system_clock
from appliance.common.ids import compute_digest
from appliance.common.study import Study
from appliance.site.work import WorkOrder
from appliance.trainer.approvals import Approvals
from appliance.trainer.personalization import background
from appliance.trainer.personalization.background import BackgroundTrainer
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore
from appliance.trainer.trainer import Trainer
from tests.process.waiting import until
from tests.unit.site.server import Node
from tests.unit.trainer.personalization.test_local_model import STUDY, Sums, samples


class Process:
    """A fake task process that hosts the background trainer."""

    def __init__(self, folder: Path) -> None:
        self.node = Node(folder / "state")
        self.folder = folder / "trainer"
        self.files = LocalModelStore(self.folder)
        self.approvals = Approvals(folder, "ask")
        self.approvals.add(STUDY, "alice")
        self.left = threading.Event()
        self.has_read: list[str] = []
        self.meanwhile = self.started()

    def started(self) -> BackgroundTrainer:
        return BackgroundTrainer(self.approvals, self.read, self.node.socket, self.folder, self.left.set)

    def read(self, study: Study) -> None:
        self.has_read.append(study.name)
        trainer = Trainer(study.training, Sums(samples(120), samples(40, 1)))
        self.meanwhile.on_study_loaded(
            study, LocalModel(trainer, study, self.folder, save_interval_s=0, clock=system_clock)
        )

    def waits_for_comparison(self, study: Study = STUDY) -> None:
        """Record a study that ended before this site compared its local model with the global one."""
        model = Trainer(study.training, Sums(samples(120), samples(40, 1))).initial_model()
        self.files.put(LocalModelRecord(study, waiting=(self.node.models.put(model),)))


@pytest.fixture
def process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Process]:
    for name, seconds in (("POLL_INTERVAL_S", 0.05), ("RETRY_INTERVAL_S", 0.02), ("DELETION_GRACE_S", 0.2)):
        monkeypatch.setattr(background, name, seconds)
    process = Process(tmp_path)
    with process.node:
        process.meanwhile.start()
        yield process
        assert process.meanwhile.stop()


def test_unfinished_comparison_is_completed_when_cluster_is_idle(process: Process) -> None:
    process.waits_for_comparison()
    process.node.spare(studies={STUDY.name: STUDY.digest})
    own = until(lambda: _compared(process), "the local model is trained and compared")
    assert own.model is not None
    assert process.node.judgements.get(STUDY.name) is not None
    assert not process.left.is_set()


def _compared(process: Process) -> LocalModelRecord | None:
    own = process.files.get(STUDY.name)
    return own if own is not None and own.parts else None


def test_process_exits_before_loading_data_of_another_study(process: Process) -> None:
    other = Study("other")
    process.read(other)
    process.waits_for_comparison()
    process.node.spare(studies={STUDY.name: STUDY.digest}, is_idle=False)
    process.approvals.add(other, "alice")
    assert not process.left.wait(0.3), "an active study needs this process for its next round"
    process.node.spare(studies={STUDY.name: STUDY.digest})
    assert process.left.wait(10)


@pytest.mark.parametrize("obstacle", ["hours", "approval", "unknown", "another study", "initial model"])
def test_background_training_does_not_run_unless_allowed_and_idle(process: Process, obstacle: str) -> None:
    process.waits_for_comparison()
    if obstacle == "approval":
        process.approvals.remove(STUDY)
    if obstacle == "initial model":  # no study is training yet, but a user is waiting for one to start
        process.node.assign(WorkOrder("first", 0, None, Study("other")))
        until(lambda: process.node.desk.current, "the order is enqueued")
    process.node.spare(
        studies=None if obstacle == "unknown" else {STUDY.name: STUDY.digest},
        may_train=obstacle != "hours",
        is_idle=obstacle != "another study",
    )
    assert not process.left.wait(0.3)
    assert not process.has_read
    assert _compared(process) is None
    assert process.files.get(STUDY.name) is not None


def test_local_model_of_deleted_study_is_removed(process: Process) -> None:
    process.read(Study("other"))
    kept = Study("kept")
    for study in (STUDY, kept):
        process.files.put(LocalModelRecord(study, model=process.files.put_model(study.name, b"weights")))
    process.node.spare(studies=None)
    assert not process.left.wait(0.5), "a node without a leader may not know the list of studies yet"
    assert process.files.records().keys() == {STUDY.name, "kept"}
    process.node.spare(studies={"kept": kept.digest})
    until(lambda: process.files.get(STUDY.name) is None, "it is removed")
    assert process.files.records().keys() == {"kept"}
    assert [path.name for path in sorted((process.folder / "own").iterdir())] == ["kept.json", "kept.safetensors"]
    assert compute_digest(b"weights") == process.files.records()["kept"].model
