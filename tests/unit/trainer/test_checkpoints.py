"""Training checkpoints: when they are written, used and removed."""

import re
import resource
from collections.abc import Callable
from pathlib import Path

import pytest

from appliance.common.errors import ApplianceError
from appliance.common.ids import Monotonic, compute_digest
from appliance.protocol.settings import Data, Training
from appliance.protocol.study import Study
from appliance.site.connection import Ending
from appliance.site.work_orders import WorkOrder
from appliance.system.checksummed import Absent
from appliance.trainer import datasets
from appliance.trainer.image_tasks import AnnTask
from appliance.trainer.process.study_session import Session
from appliance.trainer.process.unfinished_work import open_store
from appliance.trainer.trainer import Trainer
from appliance.trainer.training.checkpoint import Checkpoint

SETTINGS = Training(epochs=3, batch_size=10)
BATCHES = 3 * 8
"""Three epochs over the 72 samples of a twentieth of the digits."""

pytestmark = pytest.mark.slow


class Site:
    """A task process whose directory survives restarts. Its clock advances one second per mini-batch."""

    def __init__(
        self, directory: Path, settings: Training = SETTINGS, shard: int = 0, *, checkpoint_s: float = 300.0
    ) -> None:
        self.now = 0.0
        self.own_round = 0
        self.problems: list[str] = []
        self.progress: list[float] = []
        self.study = Study("digits", training=settings)
        self.store = open_store(directory / "checkpoint", self.study)
        trainer = Trainer(settings, AnnTask(datasets.load(Data(shards=20, shard=shard), directory)))
        self.base = trainer.initial_model()
        self.session = Session(
            trainer, checkpoint_s, directory / "checkpoint", lambda: Monotonic(self.now), report_interval_s=0.0
        )
        self.weights = b""

    def train(
        self, round_: int = 1, *, after: int = 0, ending: Ending = "pause", do: Callable[[], None] = lambda: None
    ) -> bool:
        """Train, and return whether it finished. After ``after`` mini-batches, call ``do`` and signal ``ending``."""
        end = self.now + after

        def report(fraction: float, problem: str) -> Ending:
            self.progress.append(fraction)
            self.problems.append(problem)
            self.now += 1.0
            if self.now == end:
                do()
                return ending
            return ""

        order = WorkOrder("train", round_, compute_digest(self.base), self.study, study_round=self.own_round or round_)
        trained = self.session.execute(order, lambda: self.base, report)
        self.weights = b"" if trained is None else trained.weights
        return trained is not None

    @property
    def checkpoint(self) -> tuple[int, int, int] | None:
        """Round, epoch and mini-batches of the checkpoint on disk."""
        loaded = self.store.load()
        if isinstance(loaded, Absent):
            return None
        return loaded.header.training.round, loaded.header.epoch, loaded.header.batches


class PowerCutError(Exception):
    """Simulates an abrupt end of the process."""


def power_cut() -> None:
    raise PowerCutError


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    site = Site(tmp_path_factory.mktemp("uninterrupted"))
    assert site.train()
    return site.weights


def test_paused_training_resumes_in_new_process_with_identical_result(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path)
    assert not site.train(after=11)
    assert site.checkpoint == (1, 1, 3)
    again = Site(tmp_path)
    assert again.train()
    assert again.progress[0] == pytest.approx(12 / BATCHES), "not from 0"
    assert len(again.progress) == BATCHES - 11
    assert again.weights == uninterrupted


def test_repeated_pauses_in_same_process_give_identical_result(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path)
    for _ in range(4):
        assert not site.train(after=5)
    assert site.checkpoint is not None
    assert site.train()
    assert site.weights == uninterrupted


def test_checkpoint_is_written_at_configured_interval(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path, checkpoint_s=9.0)
    with pytest.raises(PowerCutError):
        site.train(after=23, do=power_cut)
    assert site.checkpoint == (1, 2, 2), "after 9 and 18 mini-batches"
    again = Site(tmp_path, checkpoint_s=1e6)
    assert again.train()
    assert again.progress[0] == pytest.approx(19 / BATCHES), "changing the interval does not invalidate the checkpoint"
    assert again.weights == uninterrupted


def test_paused_training_starts_over_when_checkpoints_are_disabled(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path, checkpoint_s=0.0)
    assert not site.train(after=11)
    assert site.checkpoint is None
    assert site.train()
    assert site.weights == uninterrupted


def test_stopped_training_resumes_after_another_study(tmp_path, uninterrupted) -> None:
    site = Site(tmp_path)
    site.own_round = 1
    assert not site.train(7, after=11, ending="stop")

    assert not Site(tmp_path, Training(epochs=2, batch_size=10)).train(7, after=3)
    assert site.train(8)
    assert len(site.progress) == BATCHES
    assert site.weights == uninterrupted


@pytest.mark.parametrize("change", ["round", "settings", "shard", "base"])
def test_checkpoint_from_different_training_is_discarded(tmp_path: Path, change: str) -> None:
    site = Site(tmp_path)
    assert not site.train(after=11)
    settings = Training(epochs=3, batch_size=10, learning_rate=2e-3) if change == "settings" else SETTINGS
    again = Site(tmp_path, settings, shard=int(change == "shard"))
    if change == "base":
        again.base = Trainer(Training(seed=5), AnnTask(datasets.load(Data(), tmp_path))).initial_model()
    assert again.train(2 if change == "round" else 1)
    assert again.progress[0] < 2 / BATCHES
    assert again.checkpoint is None


def test_corrupt_checkpoint_is_quarantined_and_training_starts_over(
    tmp_path: Path, uninterrupted: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    site = Site(tmp_path)
    assert not site.train(after=11)
    file = open_store(tmp_path / "checkpoint", Study("digits", training=SETTINGS))._path
    file.write_bytes(file.read_bytes()[:-1])
    again = Site(tmp_path)
    assert again.train()
    assert re.search(rf"{re.escape(str(file))} is corrupt.*\.unreadable", caplog.text)
    assert again.progress[0] < 2 / BATCHES
    assert again.weights == uninterrupted


def test_unusable_checkpoint_is_tried_only_once(tmp_path: Path, uninterrupted: bytes) -> None:
    """The checksum and header are valid, but another version of the program wrote different tensors."""
    site = Site(tmp_path)
    assert not site.train(after=11)
    loaded = site.store.load()
    assert isinstance(loaded, Checkpoint)
    site.store.save(loaded.header, b"of another version")
    with pytest.raises(ApplianceError):
        site.train()
    assert site.checkpoint is None
    assert site.train()
    assert site.weights == uninterrupted


def test_checkpoint_write_failure_is_reported_and_training_continues(tmp_path: Path, uninterrupted: bytes) -> None:
    site = Site(tmp_path, checkpoint_s=7.0)
    previous = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, previous[1]))
    try:
        assert site.train(after=20, ending="", do=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, previous))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, previous)
    reported = [problem for problem in dict.fromkeys(site.problems) if problem]
    assert len(reported) == 1
    assert str(open_store(tmp_path / "checkpoint", Study("digits", training=SETTINGS))._path) in reported[0]
    assert site.problems[-1] == "", "the last checkpoint was written"
    assert site.weights == uninterrupted
