"""Executes the node's work orders for one study, with checkpointing and progress reports."""

import logging
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import assert_never

from appliance.aggregation.serialization import serialise
from appliance.common.clock import Clock
from appliance.common.errors import OperatorError, PrivacyError, RemoteError, StateError
from appliance.common.ids import DataName
from appliance.common.settings import Data, Machine
from appliance.common.study import Study
from appliance.site.client import Ending
from appliance.site.work import WorkOrder
from appliance.storage.checksummed import Absent
from appliance.trainer import task_loader
from appliance.trainer.checkpoint import Checkpoint, CheckpointHeader, CheckpointStore, TrainingId, TrainingState
from appliance.trainer.datasets import described
from appliance.trainer.personalization.local_model import LocalModel
from appliance.trainer.privacy.account_setup import open_account
from appliance.trainer.trainer import Trainer, TrainingResult

TELL_EVERY_S = 0.25
"""Interval between progress reports. The node's reply says whether to continue."""

_Tell = Callable[[float, str], Ending]
"""Takes the completed fraction and a problem (or ""); returns whether and how training must stop."""

log = logging.getLogger(__name__)


def trainer_for(
    study: Study, known: Mapping[DataName, Data], machine: Machine, folder: Path, code: Path | None
) -> Trainer:
    """Load this site's data and create a study's trainer. The caller must have checked that the study is approved.

    Args:
        datasets: this site's datasets by name.
        directory: the trainer's state directory, for cached data and privacy ledgers.
        code_dir: the directory of task modules that are not installed.

    Raises:
        OperatorError: the task, the data or the device is unusable.
        PrivacyError: the dataset requires a privacy budget, but the study has none.
    """
    name = study.task.data
    if name not in known:
        raise OperatorError(
            f"this site has no data called {name}, which the study {study.name} needs (known here: "
            f"{', '.join(sorted(known)) or 'none'}): configure it in node.toml, under [data.{name}]"
        )
    limit = known[name].epsilon
    if limit is not None and study.privacy.epsilon is None:
        raise PrivacyError(
            f"the study {study.name} has no privacy budget, but this site requires one for the data {name} "
            f"([data.{name}] epsilon in node.toml): add privacy.epsilon to the study"
        )
    task = task_loader.load(study.task, known[name], folder / "data", code)
    log.info("study %s (%s) uses the data %s: %s", study.name, study.digest, name, described(known[name]))
    account = open_account(folder / "privacy", name, limit, study, task)
    return Trainer(study.training, task, machine, tells_part=study.privacy.exchange == "sum", account=account)


class Session:
    """Executes the work orders of one study, one at a time.

    Attributes:
        local_model: this site's local model for the study, if any.
    """

    def __init__(
        self,
        trainer: Trainer,
        checkpoint_s: float,
        folder: Path,
        clock: Clock,
        *,
        tell_every_s: float = TELL_EVERY_S,
        own: LocalModel | None = None,
    ) -> None:
        """``checkpoint_s`` is the checkpoint interval; ``directory`` holds the checkpoint. Raises StateError."""
        self.trainer = trainer
        self.own = own
        self._checkpoint_s = checkpoint_s
        self._checkpoints = CheckpointStore(folder)
        self._clock = clock
        self._tell_every_s = tell_every_s

    def do(self, order: WorkOrder, fetch: Callable[[], bytes], tell: _Tell) -> TrainingResult | None:
        """Execute a work order and return its result, or None if the reply to ``report`` stopped it.

        ``fetch`` returns the base model. The caller must not retain the bytes, which could double the memory use.

        Raises:
            OperatorError: the order can't be executed.
            RemoteError: the base model does not match this task.
        """
        trainer, here = self.trainer, self.trainer.fingerprint
        telling = _Telling(tell, self._clock, self._tell_every_s)
        if order.task not in {"", here}:
            raise OperatorError(f"the study {order.study.name} uses the task {order.task}, but this site has {here}")
        match order.kind:
            case "first":
                return TrainingResult(trainer.initial_model(None if order.base is None else fetch()), 0, b"")
            case "describe":
                return TrainingResult(
                    serialise({}, ()), trainer.samples, trainer.sums().encode() if order.columns else b""
                )
            case "judge":
                counts = trainer.judge(fetch(), telling.stop, telling).encode()
                kept = trainer.judge_rest(telling.stop, telling)
                return (
                    None if telling.stop.is_set() else TrainingResult(serialise({}, ()), trainer.samples, counts, kept)
                )
            case "train":
                return self._train(order, fetch, telling)
            case _:
                assert_never(order.kind)

    def _train(self, order: WorkOrder, fetch: Callable[[], bytes], telling: "_Telling") -> TrainingResult | None:
        epochs, checkpoint_s = order.study.training.epochs, self._checkpoint_s
        training = TrainingId(order.round, order.base or "", self.trainer.origin)
        resume = self._left_off(training) if checkpoint_s else None
        save_at = self._clock() + checkpoint_s

        def progress(epoch: int, of_epoch: float) -> None:
            telling.share = min(1.0, (epoch + of_epoch) / epochs)

        def after_batch(capture: Callable[[], TrainingState]) -> None:
            nonlocal save_at
            ending = telling()
            # Repeating a DP-SGD run gives different weights and spends budget again, so save its final state too.
            is_due = self._clock() >= save_at or (self.trainer.has_budget and telling.share >= 1.0)
            if checkpoint_s and (ending == "pause" or (not ending and is_due)):
                telling.problem = self._save(training, capture())
                # Measured from the end of the save, so that a slow disk can't starve training.
                save_at = self._clock() + checkpoint_s

        try:
            return self.trainer.train(
                fetch(),
                round=order.round,
                stop=telling.stop,
                progress=progress,
                resume=resume,
                checkpoint=after_batch,
                heard=telling,
            )
        except (OperatorError, RemoteError):
            if checkpoint_s:
                self._checkpoints.drop()  # otherwise every retry could fail from the same state
            raise

    def _left_off(self, training: TrainingId) -> TrainingState | None:
        """Return this run's checkpointed state, if any. Deletes a checkpoint that belongs to another run."""
        try:
            found = self._checkpoints.get()
            if isinstance(found, Absent):
                if found.damaged:
                    log.warning("%s", found.reason)
                return None
            if found.header.training != training:
                self._checkpoints.drop()
                return None
        except StateError as error:
            log.warning("the checkpoint is unusable, so training starts over: %s", error)
            return None
        log.info("resuming training for round %d from its checkpoint", training.round, extra={"round": training.round})
        return TrainingState(found.header.epoch, found.header.batches, found.tensors)

    def _save(self, training: TrainingId, state: TrainingState) -> str:
        """Write a checkpoint; return an error message or an empty string. A failure does not stop training."""
        try:
            self._checkpoints.put(Checkpoint(CheckpointHeader(training, state.epoch, state.batches), state.tensors))
        except StateError as error:
            log.warning("can't write the checkpoint: %s", error)
            return f"checkpoint: {error}"
        return ""


class _Telling:
    """Sends rate-limited progress reports, and sets ``stop`` if a reply ends the work."""

    def __init__(self, tell: _Tell, clock: Clock, every_s: float) -> None:
        self._tell = tell
        self._clock = clock
        self._every_s = every_s
        self._at = 0.0
        self.share = 0.0
        self.problem = ""
        self.stop = threading.Event()

    def __call__(self) -> Ending:
        """Send a report if one is due; return whether and how the work must stop."""
        if self._clock() < self._at:
            return ""
        ending = self._tell(self.share, self.problem)
        self._at = self._clock() + self._every_s
        if ending:
            self.stop.set()
        return ending
