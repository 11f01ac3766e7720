"""Training that is cut short and goes on: when its checkpoint is written, which one is used, and when it is removed."""

import resource
from collections.abc import Callable
from pathlib import Path

import pytest

from appliance.common.errors import ApplianceError
from appliance.common.ids import Monotonic, compute_digest
from appliance.common.settings import Data, Training
from appliance.common.study import Study
from appliance.site.client import Ending
from appliance.site.work import WorkOrder
from appliance.storage.checksummed import Absent
from appliance.trainer import datasets
from appliance.trainer.checkpoint import Checkpoint, CheckpointStore
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.session import Session
from appliance.trainer.trainer import Trainer

SETTINGS = Training(epochs=3, batch_size=10)
BATCHES = 3 * 8
"""Of the 72 samples in a twentieth of the digits."""


class Site:
    """The task's process, on a disk that outlives it; its clock counts mini-batches."""

    def __init__(
        self, folder: Path, settings: Training = SETTINGS, shard: int = 0, *, checkpoint_s: float = 300.0
    ) -> None:
        self.now = 0.0
        self.problems: list[str] = []
        self.progress: list[float] = []
        self.study = Study("digits", training=settings)
        self.store = CheckpointStore(folder / "checkpoint")
        trainer = Trainer(settings, AnnTask(datasets.load(Data(shards=20, shard=shard), folder)))
        self.base = trainer.initial_model()
        self.session = Session(
            trainer, checkpoint_s, folder / "checkpoint", lambda: Monotonic(self.now), report_interval_s=0.0
        )
        self.weights = b""

    def train(
        self, round_: int = 1, *, after: int = 0, ending: Ending = "pause", do: Callable[[], None] = lambda: None
    ) -> bool:
        """Train; after so many mini-batches do something and end it. Tell whether it was finished."""
        end = self.now + after

        def tell(share: float, problem: str) -> Ending:
            self.progress.append(share)
            self.problems.append(problem)
            self.now += 1.0
            if self.now == end:
                do()
                return ending
            return ""

        order = WorkOrder("train", round_, compute_digest(self.base), self.study)
        trained = self.session.execute(order, lambda: self.base, tell)
        self.weights = b"" if trained is None else trained.weights
        return trained is not None

    @property
    def checkpoint(self) -> tuple[int, int, int] | None:
        """Round, epoch and mini-batches of the checkpoint on disk."""
        found = self.store.load()
        if isinstance(found, Absent):
            return None
        return found.header.training.round, found.header.epoch, found.header.batches


class PowerCutError(Exception):
    """The process ends here: nothing after it is done."""


def power_cut() -> None:
    raise PowerCutError


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    site = Site(tmp_path_factory.mktemp("uninterrupted"))
    assert site.train()
    return site.weights


def test_a_paused_training_goes_on_in_another_process_to_the_same_bytes(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path)
    assert not site.train(after=11)
    assert site.checkpoint == (1, 1, 3)
    again = Site(tmp_path)
    assert again.train()
    assert again.progress[0] == pytest.approx(12 / BATCHES), "not from 0"
    assert len(again.progress) == BATCHES - 11
    assert again.weights == uninterrupted


def test_also_in_the_same_process_and_however_often(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path)
    for _ in range(4):
        assert not site.train(after=5)
    assert site.checkpoint is not None
    assert site.train()
    assert site.weights == uninterrupted


def test_a_checkpoint_is_written_as_often_as_is_set(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path, checkpoint_s=9.0)
    with pytest.raises(PowerCutError):
        site.train(after=23, do=power_cut)
    assert site.checkpoint == (1, 2, 2), "after 9 and 18 mini-batches"
    again = Site(tmp_path, checkpoint_s=1e6)
    assert again.train()
    assert again.progress[0] == pytest.approx(19 / BATCHES), "how often it is written says nothing about the training"
    assert again.weights == uninterrupted


def test_without_checkpoints_a_paused_training_begins_anew(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path, checkpoint_s=0.0)
    assert not site.train(after=11)
    assert site.checkpoint is None
    assert site.train()
    assert site.weights == uninterrupted


def test_a_training_that_is_of_no_use_leaves_no_checkpoint(tmp_path: Path) -> None:
    site = Site(tmp_path)
    assert not site.train(after=11, ending="stop")
    assert site.checkpoint is None


@pytest.mark.parametrize("change", ["round", "settings", "shard", "base"])
def test_a_checkpoint_of_another_training_is_dropped(tmp_path: Path, change: str) -> None:
    site = Site(tmp_path)
    assert not site.train(after=11)
    settings = Training(epochs=3, batch_size=10, learning_rate=2e-3) if change == "settings" else SETTINGS
    again = Site(tmp_path, settings, shard=int(change == "shard"))
    if change == "base":
        again.base = Trainer(Training(seed=5), AnnTask(datasets.load(Data(), tmp_path))).initial_model()
    assert again.train(2 if change == "round" else 1)
    assert again.progress[0] < 2 / BATCHES
    assert again.checkpoint is None


def test_a_damaged_checkpoint_is_said_and_training_begins_anew(
    tmp_path: Path, uninterrupted: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    site = Site(tmp_path)
    assert not site.train(after=11)
    file = tmp_path / "checkpoint" / "checkpoint"
    file.write_bytes(file.read_bytes()[:-1])
    again = Site(tmp_path)
    assert again.train()
    assert f"{file} is damaged; it is kept as checkpoint.unreadable" in caplog.text
    assert again.progress[0] < 2 / BATCHES
    assert again.weights == uninterrupted


def test_a_checkpoint_that_can_not_be_used_is_tried_once(tmp_path: Path, uninterrupted: bytes) -> None:
    """Whole, and of this training by all that it says: another version of the program put other tensors in it."""
    site = Site(tmp_path)
    assert not site.train(after=11)
    found = site.store.load()
    assert isinstance(found, Checkpoint)
    site.store.save(Checkpoint(found.header, b"of another version"))
    with pytest.raises(ApplianceError):
        site.train()
    assert site.checkpoint is None
    assert site.train()
    assert site.weights == uninterrupted


def test_a_full_disk_is_told_and_training_goes_on(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path, checkpoint_s=7.0)
    previous = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, previous[1]))
    try:
        assert site.train(after=20, ending="", do=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, previous))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, previous)
    said = [problem for problem in dict.fromkeys(site.problems) if problem]
    assert len(said) == 1
    assert str(tmp_path / "checkpoint" / "checkpoint") in said[0]
    assert site.problems[-1] == "", "the last one could be written"
    assert site.weights == uninterrupted
