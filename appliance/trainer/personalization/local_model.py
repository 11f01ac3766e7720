"""Life cycle of a study's local model: local-only training, then comparison with each global model."""

import contextlib
import functools
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from threading import Event

import torch
from msgspec.structs import replace

from appliance.aggregation.column_statistics import known_in
from appliance.common.clock import Clock
from appliance.common.errors import ApplianceError, StateError
from appliance.common.ids import Digest
from appliance.common.model_metadata import Gain
from appliance.common.study import Study
from appliance.trainer.evaluation import LEAST_CASES
from appliance.trainer.personalization.comparison import Interrupted, compare
from appliance.trainer.personalization.ensemble import network_of
from appliance.trainer.personalization.local_training import LocalTraining
from appliance.trainer.personalization.store import FOLDER, LocalModelRecord, LocalModelStore, ModelKind
from appliance.trainer.samples import Samples
from appliance.trainer.trainer import Trainer

MOST_ROUNDS = 50
"""Limits local-only training to the epochs of this many rounds, if the study has no round limit."""
MOST_PARTS = 1000
_MOST_DEATHS = 2

_Fetch = Callable[[Digest], bytes | None]
"""Returns a global model, or None if the node has deleted it. Raises Interrupted if the node is unreachable."""
_Tell = Callable[[Gain], None]
"""Reports to this site's node only. Raises Interrupted if the node is unreachable."""

log = logging.getLogger(__name__)


class LocalModel:
    """The local model of one study. Only the thread that currently owns the trainer's network may use it."""

    def __init__(self, trainer: Trainer, study: Study, folder: Path, *, save_s: float, clock: Clock) -> None:
        """``directory`` is the trainer's state directory; for ``save_interval_s``, see the key ``checkpoint_s``."""
        self._trainer = trainer
        self._study = study
        self._folder = LocalModelStore(folder)
        self._learning_in = folder / FOLDER / "learning"
        self._save_s = save_s or float("inf")
        self._clock = clock
        self._learning: LocalTraining | None = None
        self._known: LocalModelRecord | None = None

    def saw(self, common: Digest) -> None:
        """Queue a round's base model for comparison with the local model."""
        try:
            own = self._present()
            if common not in own.parts and common not in own.waiting:
                self._keep(replace(own, waiting=(*own.waiting, common)))
        except StateError as error:
            log.warning("study %s: can't save the local model: %s", self._study.name, error)

    def work(self, stop: Event, fetch: _Fetch, tell: _Tell) -> None:
        """Train and compare until done or ``stop`` is set. A failure discards the local model but fails no round."""
        name = self._study.name
        try:
            own = self._present()
            if self._is_learned(own) and not own.waiting:
                return
            if self._folder.begins(name) >= _MOST_DEATHS:
                own = self._without(own, "local-only training crashed the trainer process twice; see its log")
            with contextlib.suppress(Interrupted):
                self._work(own, stop, fetch, tell)
            self._folder.ends(name)
        except StateError as error:
            log.warning("study %s: can't save the local model: %s", name, error)

    def _work(self, own: LocalModelRecord, stop: Event, fetch: _Fetch, tell: _Tell) -> None:
        while not stop.is_set():
            try:
                if own.waiting and (own.model or own.why):
                    own = self._compared(own, fetch, stop, tell)
                elif not self._is_learned(own):
                    own = self._learned(own, fetch, stop)
                else:
                    return
            except (Interrupted, StateError):
                raise
            except Exception as error:  # a plug-in may raise anything, and rounds must continue
                known = isinstance(error, ApplianceError)
                log.warning("study %s: local-only training failed", self._study.name, exc_info=None if known else error)
                if own.why:  # even evaluating the global model fails
                    own = self._keep(replace(own, waiting=()))
                else:
                    own = self._without(own, f"local-only training failed: {error or type(error).__name__}"[:500])

    def _is_learned(self, own: LocalModelRecord) -> bool:
        return own.rows == self._trainer.learned_from

    def _present(self) -> LocalModelRecord:
        """Return the stored record if it matches the study's settings exactly, otherwise an empty one."""
        if self._known is None:
            found = self._folder.get(self._study.name)
            self._known = found if found is not None and found.study == self._study else LocalModelRecord(self._study)
        return self._known

    def _keep(self, own: LocalModelRecord) -> LocalModelRecord:
        self._folder.put(own)
        self._known = own
        return own

    def _without(self, own: LocalModelRecord, why: str) -> LocalModelRecord:
        """Fall back to the global model alone until the site's data changes."""
        known = *own.parts, *own.waiting
        return self._keep(LocalModelRecord(own.study, self._trainer.learned_from, why=why, waiting=known[-1:]))

    def _learned(self, own: LocalModelRecord, fetch: _Fetch, stop: Event) -> LocalModelRecord:
        """Train the local model. A model trained on older data stays in use until this finishes."""
        if why := _lack(self._trainer):
            return self._without(own, why)
        known = *own.parts, *own.waiting
        kind, content = self._grown(stop) or ("network", self._trained(known, fetch, stop))
        model = self._folder.put_model(self._study.name, content)
        log.info("study %s: the local model is trained", self._study.name)
        return self._keep(LocalModelRecord(self._study, self._trainer.learned_from, model, kind, waiting=known))

    def _grown(self, stop: Event) -> tuple[ModelKind, bytes] | None:
        """Fit gradient-boosted trees, which beat a network on tables; None if the task or site can't use them."""
        task = self._trainer.task
        if self._study.task.name != "tabular" or not task.classes:
            return None
        from appliance.trainer.tabular import boosting  # noqa: PLC0415 - needs PyArrow: other tasks don't
        from appliance.trainer.tabular.task import TabularTask  # noqa: PLC0415 - needs PyArrow, too

        if not isinstance(task, TabularTask) or not boosting.is_available():
            return None
        grown = boosting.grow(task, seed=self._study.training.seed, threads=torch.get_num_threads(), heard=stop.is_set)
        if grown is None:
            raise Interrupted
        return "trees", grown

    def _trained(self, known: Sequence[Digest], fetch: _Fetch, stop: Event) -> bytes:
        if self._learning is None:
            most = (self._study.rounds.last or MOST_ROUNDS) * self._study.training.epochs
            # Regression targets are scaled by the pooled standard deviation; losses are comparable only on that scale.
            common = None if self._trainer.task.classes or not known else fetch(known[-1])
            self._learning = LocalTraining(
                self._trainer,
                self._study.digest,
                self._learning_in,
                most=most,
                save_s=self._save_s,
                clock=self._clock,
                columns=None if common is None else known_in(common),
            )
        if not self._learning.go_on(stop):
            raise Interrupted
        best = self._learning.best
        self._learning.forget()
        self._learning = None
        return best

    def _compared(self, own: LocalModelRecord, fetch: _Fetch, stop: Event, tell: _Tell) -> LocalModelRecord:
        """Compare the newest queued global model with the local model."""
        *others, digest = own.waiting
        own, common = replace(own, waiting=tuple(others)), fetch(digest)
        if common is None:
            return self._keep(own)
        if own.why:
            tell(Gain(digest, self._trainer.evaluate(common), why=own.why))
            return self._keep(own)
        content = self._folder.model(own)
        if content is None:  # missing or corrupt
            return self._keep(LocalModelRecord(own.study, waiting=(*own.parts, *others, digest)))
        load = functools.partial(network_of, own.kind, content, self._trainer.network.load, self._trainer.device)
        part, gain = compare(self._trainer, common, load, stop)
        tell(gain)
        if part is None:
            return self._keep(own)
        parts = {**own.parts, digest: part}
        return self._keep(replace(own, parts=dict([*parts.items()][-MOST_PARTS:])))


def _lack(trainer: Trainer) -> str:
    """Return the reason why the site's data is insufficient for local-only training, or an empty string."""
    task = trainer.task
    if min(len(task.training), len(task.held_out)) < LEAST_CASES:
        return f"it has too few samples: {len(task.training)} for training and {len(task.held_out)} for validation"
    if (
        task.classes
        and isinstance(task.training, Samples)
        and bool((task.training.targets == task.training.targets[0]).all())
    ):
        return "all its training samples have the same class"
    return ""
