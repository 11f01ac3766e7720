"""Trains a study for the node's rounds: goes on from a checkpoint, and reports progress."""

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
"""How often the node is asked whether the training is still needed."""

_Tell = Callable[[float, str], Ending]
"""Takes the share that is done, 0 to 1, and a problem or ""; returns whether and how the training must end."""

log = logging.getLogger(__name__)


def trainer_for(
    study: Study, known: Mapping[DataName, Data], machine: Machine, folder: Path, code: Path | None
) -> Trainer:
    """Read this site's data, and make the trainer of a study. The caller has checked that this site approved the study.

    Args:
        known: this site's data sets by name.
        folder: the trainer's own, for prepared data and for the privacy ledgers.
        code: the folder with modules that are not installed.

    Raises:
        OperatorError: the task, the data or the device can't be used.
        PrivacyError: this data may only be used with a privacy budget, and the study has none.
    """
    name = study.task.data
    if name not in known:
        raise OperatorError(
            f"this site has no data called {name}, which the study {study.name} needs (known here: "
            f"{', '.join(sorted(known)) or 'none'}): say in node.toml where it is, under [data.{name}]"
        )
    limit = known[name].epsilon
    if limit is not None and study.privacy.epsilon is None:
        raise PrivacyError(
            f"the study {study.name} has no privacy budget, and this site wants one for the data {name} "
            f"([data.{name}] epsilon in node.toml): add privacy.epsilon to the study"
        )
    task = task_loader.load(study.task, known[name], folder / "data", code)
    log.info("study %s (%s) uses the data %s: %s", study.name, study.digest, name, described(known[name]))
    account = open_account(folder / "privacy", name, limit, study, task)
    return Trainer(study.training, task, machine, tells_part=study.privacy.exchange == "sum", account=account)


class Session:
    """Works for one study, one round after another.

    Attributes:
        own: this site's own model in the study; None if it has none.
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
        """``checkpoint_s``: see ``Machine``; ``folder``: for the checkpoint. Raises StateError."""
        self.trainer = trainer
        self.own = own
        self._checkpoint_s = checkpoint_s
        self._checkpoints = CheckpointStore(folder)
        self._clock = clock
        self._tell_every_s = tell_every_s

    def do(self, order: WorkOrder, fetch: Callable[[], bytes], tell: _Tell) -> TrainingResult | None:
        """Do the work that the node asks for, and return the result; None if ``tell`` ended it early.

        ``fetch`` returns the base model. The caller must not keep the bytes: they can be as large as everything else
        together.

        Raises:
            OperatorError: it can't be done. RemoteError: the base is not of this task.
        """
        trainer, here = self.trainer, self.trainer.fingerprint
        telling = _Telling(tell, self._clock, self._tell_every_s)
        if order.task not in {"", here}:
            raise OperatorError(f"the study {order.study.name} learns {order.task}, and the task here is {here}")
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
            # With noise, a repeated training ends with other bytes, and costs budget again. So the last state is kept.
            is_due = self._clock() >= save_at or (self.trainer.has_budget and telling.share >= 1.0)
            if checkpoint_s and (ending == "pause" or (not ending and is_due)):
                telling.problem = self._save(training, capture())
                # Counted from the end of this save: a slow disk must not take up all the time.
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
                self._checkpoints.drop()  # the training is repeated, and must not fail from the same state for ever
            raise

    def _left_off(self, training: TrainingId) -> TrainingState | None:
        """Return this training's state from its checkpoint; drop a checkpoint of another training."""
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
            log.warning("the checkpoint can't be used, so training begins anew: %s", error)
            return None
        log.info("training for round %d goes on from its checkpoint", training.round, extra={"round": training.round})
        return TrainingState(found.header.epoch, found.header.batches, found.tensors)

    def _save(self, training: TrainingId, state: TrainingState) -> str:
        """Make the state durable; return the problem if that fails, since training goes on anyway."""
        try:
            self._checkpoints.put(Checkpoint(CheckpointHeader(training, state.epoch, state.batches), state.tensors))
        except StateError as error:
            log.warning("no checkpoint: %s", error)
            return f"checkpoint: {error}"
        return ""


class _Telling:
    """Reports the progress at intervals, and learns in reply whether the work must end early."""

    def __init__(self, tell: _Tell, clock: Clock, every_s: float) -> None:
        self._tell = tell
        self._clock = clock
        self._every_s = every_s
        self._at = 0.0
        self.share = 0.0
        self.problem = ""
        self.stop = threading.Event()

    def __call__(self) -> Ending:
        """Report if it is time; return whether and how the work must end."""
        if self._clock() < self._at:
            return ""
        ending = self._tell(self.share, self.problem)
        self._at = self._clock() + self._every_s
        if ending:
            self.stop.set()
        return ending
