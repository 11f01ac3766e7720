"""A site's own model in a study: the site trains it alone, and compares each common model with it."""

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
"""A site trains alone for as many epochs as this many rounds have, at most, if the study has no last round."""
MOST_PARTS = 1000
_MOST_DEATHS = 2

_Fetch = Callable[[Digest], bytes | None]
"""Returns a common model; None if the node no longer has it. Raises Interrupted if the node is gone."""
_Tell = Callable[[Gain], None]
"""Tells this site's node, but no other site. Raises Interrupted if the node is gone."""

log = logging.getLogger(__name__)


class LocalModel:
    """The own model of one study at one site. Only the thread that has the trainer's network may use it."""

    def __init__(self, trainer: Trainer, study: Study, folder: Path, *, save_s: float, clock: Clock) -> None:
        """``folder``: the trainer's own; ``save_s``: as ``Machine.checkpoint_s``."""
        self._trainer = trainer
        self._study = study
        self._folder = LocalModelStore(folder)
        self._learning_in = folder / FOLDER / "learning"
        self._save_s = save_s or float("inf")
        self._clock = clock
        self._learning: LocalTraining | None = None
        self._known: LocalModelRecord | None = None

    def saw(self, common: Digest) -> None:
        """Note that a round started from this common model, which is now to be compared."""
        try:
            own = self._present()
            if common not in own.parts and common not in own.waiting:
                self._keep(replace(own, waiting=(*own.waiting, common)))
        except StateError as error:
            log.warning("study %s: this site's own model can't be kept: %s", self._study.name, error)

    def work(self, stop: Event, fetch: _Fetch, tell: _Tell) -> None:
        """Train and compare until all is done or ``stop`` is set. A failure costs the own model, but never a round."""
        name = self._study.name
        try:
            own = self._present()
            if self._is_learned(own) and not own.waiting:
                return
            if self._folder.begins(name) >= _MOST_DEATHS:
                own = self._without(own, "its training has ended the trainer's process twice, as its log says")
            with contextlib.suppress(Interrupted):
                self._work(own, stop, fetch, tell)
            self._folder.ends(name)
        except StateError as error:
            log.warning("study %s: this site's own model can't be kept: %s", name, error)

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
            except Exception as error:  # a plug-in may raise anything, and rounds must go on
                known = isinstance(error, ApplianceError)
                log.warning("study %s: training alone failed", self._study.name, exc_info=None if known else error)
                if own.why:  # not even the common model can be judged
                    own = self._keep(replace(own, waiting=()))
                else:
                    own = self._without(own, f"training alone failed: {error or type(error).__name__}"[:500])

    def _is_learned(self, own: LocalModelRecord) -> bool:
        return own.rows == self._trainer.learned_from

    def _present(self) -> LocalModelRecord:
        """Return what is kept for exactly this study."""
        if self._known is None:
            found = self._folder.get(self._study.name)
            self._known = found if found is not None and found.study == self._study else LocalModelRecord(self._study)
        return self._known

    def _keep(self, own: LocalModelRecord) -> LocalModelRecord:
        self._folder.put(own)
        self._known = own
        return own

    def _without(self, own: LocalModelRecord, why: str) -> LocalModelRecord:
        """Have this site answer with the common model alone, until its rows change."""
        known = *own.parts, *own.waiting
        return self._keep(LocalModelRecord(own.study, self._trainer.learned_from, why=why, waiting=known[-1:]))

    def _learned(self, own: LocalModelRecord, fetch: _Fetch, stop: Event) -> LocalModelRecord:
        """Train alone. A model of the site's earlier rows stays in use until this is done."""
        if why := _lack(self._trainer):
            return self._without(own, why)
        known = *own.parts, *own.waiting
        kind, content = self._grown(stop) or ("network", self._trained(known, fetch, stop))
        model = self._folder.put_model(self._study.name, content)
        log.info("study %s: this site has a model of its own", self._study.name)
        return self._keep(LocalModelRecord(self._study, self._trainer.learned_from, model, kind, waiting=known))

    def _grown(self, stop: Event) -> tuple[ModelKind, bytes] | None:
        """Return boosted trees, which learn tables better than a network does; None if this site can't grow them."""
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
            # Amounts are scaled by the label's spread over all sites: losses can only be compared on the same scale.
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
        """Compare the newest of the common models that wait for it."""
        *others, digest = own.waiting
        own, common = replace(own, waiting=tuple(others)), fetch(digest)
        if common is None:
            return self._keep(own)
        if own.why:
            tell(Gain(digest, self._trainer.evaluate(common), why=own.why))
            return self._keep(own)
        content = self._folder.model(own)
        if content is None:  # damaged
            return self._keep(LocalModelRecord(own.study, waiting=(*own.parts, *others, digest)))
        load = functools.partial(network_of, own.kind, content, self._trainer.network.load, self._trainer.device)
        part, gain = compare(self._trainer, common, load, stop)
        tell(gain)
        if part is None:
            return self._keep(own)
        parts = {**own.parts, digest: part}
        return self._keep(replace(own, parts=dict([*parts.items()][-MOST_PARTS:])))


def _lack(trainer: Trainer) -> str:
    """Return why a site has too few rows to train alone; empty if it has enough."""
    task = trainer.task
    if min(len(task.training), len(task.held_out)) < LEAST_CASES:
        return f"it has too few rows: {len(task.training)} to learn from, and {len(task.held_out)} held out"
    if (
        task.classes
        and isinstance(task.training, Samples)
        and bool((task.training.targets == task.training.targets[0]).all())
    ):
        return "all its rows are of one class"
    return ""
