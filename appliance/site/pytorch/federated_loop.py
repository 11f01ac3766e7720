"""``federate``: a PyTorch script's loop over epochs, as a layer over ``Site.work``."""

import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec import Struct
from torch import Tensor, nn

from appliance.common.errors import OperatorError
from appliance.site.client import SITE_VARIABLE, Site
from appliance.site.mapped_file import CHECKPOINTS_VARIABLE
from appliance.site.order_source import SCRIPT_EPOCHS_KEY, STUDY_VARIABLE
from appliance.site.payloads import to_count, to_number
from appliance.site.pytorch.kept_state import KeptObjects, KeptStateStore, forked_random_state
from appliance.site.pytorch.ranks import Ranks
from appliance.site.pytorch.script_module import ScriptModule
from appliance.site.work import Work

DEFAULT_CHECKPOINTS = ".p2pfl-checkpoints"

Evaluate = Callable[[], Mapping[str, Any]]

log = logging.getLogger(__name__)


def federate(
    model: nn.Module,
    evaluate: Evaluate,
    *,
    train_samples: int,
    val_samples: int,
    keep: Sequence[Any] = (),
    epochs: int | range | None = None,
    site: Path | str | None = None,
    study: str | None = None,
) -> Iterator[int]:
    """Replace ``range(epochs)`` in a training loop, whose body trains ``model`` for one epoch.

        for epoch in federate(model, evaluate, train_samples=900, val_samples=100, keep=[optimizer], epochs=10):
            train_one_epoch()

    In a study, each round loads and evaluates the global model, yields its epochs, and submits the weights. After the
    loop, ``model`` is the latest global model. Outside a study, the loop trains alone, and evaluates after each epoch.

    Args:
        evaluate: returns the metrics of ``model`` on this site's validation set, such as ``{"loss": 0.4}``.
        train_samples, val_samples: the sizes of this site's training set and validation set.
        keep: the objects whose state survives a restart, such as the optimizer and the scheduler. It stays at the site.
        epochs: their number, or a range such as ``range(1, 11)``; None is one epoch. A study sets its own number.
        site, study: for a script that you start yourself, the node's site socket and the study's name. They default
            to ``P2PFL_SITE`` and ``P2PFL_STUDY``.

    Raises OperatorError.
    """
    if epochs is not None and not isinstance(epochs, range):
        epochs = range(epochs)
    loop = FederatedLoop(model, evaluate, train_samples=train_samples, val_samples=val_samples, keep=keep)

    membership = find_membership(site, study)
    if membership is None:
        return loop.run_alone(range(1) if epochs is None else epochs)
    return loop.run(membership, epochs)


class Membership(Struct, frozen=True):
    """The site socket and the study that a script joins."""

    socket: Path
    study: str


def find_membership(site: Path | str | None, study: str | None) -> Membership | None:
    """Return what the arguments or the environment declare. If they name no site, say so and return None."""
    socket = site or os.environ.get(SITE_VARIABLE)
    started_study, _, _ = os.environ.get(STUDY_VARIABLE, "").partition("@")
    name = started_study or study

    if not socket:
        if os.environ.get("RANK", "0") == "0":
            _print("This run trains alone: no study started it, and no site is given.")
        return None
    if not name:
        raise OperatorError(f"name the study to join at {socket}: set {STUDY_VARIABLE}, or pass study= to federate")
    return Membership(socket=Path(socket).absolute(), study=name)


def study_epochs(work: Work) -> int | None:
    """Return the number of epochs of all of a study's rounds; None if it has no last round."""
    last: int | None = work.study["rounds"]["last"]
    epochs: int = work.study["training"]["epochs"]
    return None if last is None else last * epochs


class _Step(Struct, frozen=True):
    """What rank 0 tells the other ranks about a work.

    Attributes:
        run: tells this run of the study at this site from all others.
        round, epochs: ``Work.study_round`` and ``Work.epochs``.
    """

    run: str
    round: int
    epochs: int


class FederatedLoop:
    """The loop of ``federate``. With several processes, all of them run it, and only rank 0 talks to the node."""

    def __init__(
        self, model: nn.Module, evaluate: Evaluate, *, train_samples: int, val_samples: int, keep: Sequence[Any]
    ) -> None:
        self._module = ScriptModule(model)
        self._evaluate_model = evaluate
        self._train_samples = to_count("train_samples", train_samples)
        self._val_samples = to_count("val_samples", val_samples)
        self._kept = KeptObjects(keep)
        self._model_copies = self._module.find_copies(keep)
        self._ranks = Ranks()
        self._checkpoints = Path(os.environ.get(CHECKPOINTS_VARIABLE) or DEFAULT_CHECKPOINTS).absolute()

        self._work: Work | None = None
        """The latest work. It stays None on the other ranks."""
        self._state_round: int | None = None
        """The saved round whose state the kept objects have; None if they have another."""
        self._own_buffers = self._module.copy_statistics()
        """The buffers as the script built them, until a round has shown which of them training changes."""

    def run_alone(self, epochs: range) -> Iterator[int]:
        for epoch in epochs:
            yield epoch

            metrics = self._evaluate()
            if self._ranks.rank == 0:
                _print(f"epoch {epoch}: {_format_metrics(metrics)}")

    def run(self, membership: Membership, epochs: range | None) -> Iterator[int]:
        """Yield the study's epochs, numbered like ``epochs``, until the study has ended."""
        script_epochs = len(epochs or ())
        numbering = epochs or range(1)
        store = None
        has_trained = False
        for step in self._steps(membership, script_epochs):
            directory = self._checkpoints / f"{step.run}-{self._ranks.rank}-of-{self._ranks.size}"
            store = KeptStateStore(directory, self._kept)

            self._restore_state(store, step)
            self.load_global_model()
            metrics = self._evaluate()

            if not step.epochs:
                self._submit(metrics)
                continue
            if not has_trained and step.round > 1:
                self._warn_if_nothing_is_kept(step)
            has_trained = True
            for index in self._train(store, step, metrics):
                yield numbering.start + index * numbering.step

        self.load_global_model()
        if store is not None:
            store.remove_all()

    def load_global_model(self) -> None:
        """Load the latest global model that this site has received, on all ranks."""
        weights = {}
        if self._work is not None:
            weights = self._work.state_dict()
            self._module.load(weights)

        names = self._ranks.broadcast(list(weights), list[str]) or []
        tensors = self._module.tensors()
        for name in names:
            self._ranks.broadcast_tensor(tensors[name])

    def _steps(self, membership: Membership, script_epochs: int) -> Iterator[_Step]:
        if self._ranks.rank != 0:
            while step := self._ranks.broadcast(None, _Step):
                yield step
            return

        for work in self._works(membership, script_epochs):
            started_at = work.order["started_at"]
            step = _Step(run=f"{membership.study}-{work.site}-{started_at}", round=work.study_round, epochs=work.epochs)
            self._ranks.broadcast(step, _Step)
            yield step
        self._ranks.broadcast(None, _Step)

    def _works(self, membership: Membership, script_epochs: int) -> Iterator[Work]:
        with Site(membership.socket) as site:
            works = site.work(
                membership.study,
                initial=self._module.state_dict(),
                statistics=self._module.statistics,
                frozen=self._module.frozen,
                metadata={SCRIPT_EPOCHS_KEY: str(script_epochs), **self._module.adapter_metadata()},
                until_finished=True,
            )
            for work in works:
                if self._work is None:
                    _check_study(work, script_epochs)
                self._work = work
                yield work

        if self._work is None:
            raise OperatorError(f"the study {membership.study} has ended without work that this script could do")

    def _restore_state(self, store: KeptStateStore, step: _Step) -> None:
        """Give the kept objects their latest state from before this round, so a repeated round steps nothing twice."""
        saved = self._ranks.intersect(store.rounds())
        if step.epochs:
            saved = {round_ for round_ in saved if round_ < step.round}

        if saved and max(saved) != self._state_round:
            store.restore(max(saved))
            self._state_round = max(saved)
        if not saved:
            self._initialize_model_copies()
        if not step.epochs:
            return

        latest = max(saved, default=0)
        if not saved:
            store.save(latest)
        store.remove_except(latest)

        missed = step.round - 1 - latest
        if missed and self._ranks.rank == 0 and not self._kept.is_empty:
            log.warning(
                "round %d: this site has no state from the last %d of the earlier rounds, so the objects in keep "
                "continue from round %d, and a scheduler is that far behind the other sites'",
                step.round,
                missed,
                latest,
            )

    def _warn_if_nothing_is_kept(self, step: _Step) -> None:
        if self._kept.is_empty and self._ranks.rank == 0:
            log.warning(
                "the script starts in round %d, and keep is empty, so its optimizer, its schedule and its variables "
                "are reset; list the objects that must continue in keep",
                step.round,
            )

    def _initialize_model_copies(self) -> None:
        """Let a moving average begin with the global model, instead of this site's random weights."""
        self.load_global_model()  # also without copies, because all ranks must take part
        for copy in self._model_copies:
            copy.load(self._module.state_dict())

    def _evaluate(self) -> Mapping[str, Any]:
        # The number of evaluations varies with pauses, so they must not change the batches that training draws.
        with forked_random_state(), self._module.evaluating():
            metrics = self._evaluate_model()

        if self._ranks.rank != 0:
            return {}
        if not isinstance(metrics, Mapping) or not metrics:
            raise OperatorError(
                'evaluate must return the metrics by name, such as {"loss": 0.4, "accuracy": 0.9}, but it returned '
                f"{type(metrics).__name__}"
            )
        return {name: to_number(name, value) for name, value in metrics.items()}

    def _train(self, store: KeptStateStore, step: _Step, metrics: Mapping[str, Any]) -> Iterator[int]:
        """Yield a round's epochs, counted from the study's first, and submit the result."""
        self._state_round = None
        frozen_sums = self._module.frozen_sums()
        global_buffers = self._module.copy_statistics() if self._own_buffers else {}
        for done in range(step.epochs):
            if self._must_end(done / step.epochs):
                return
            yield (step.round - 1) * step.epochs + done
        self._module.require_frozen_unchanged(frozen_sums)
        if self._own_buffers:
            self._warn_of_replaced_buffers(global_buffers)
            self._own_buffers = {}

        # Saved first, because the node does not ask again for a round whose update it has.
        store.save(step.round)
        self._ranks.barrier()
        try:
            self._submit(metrics)
        except OperatorError:  # such as NaN weights, with which the optimizer's state would spoil all later rounds
            store.remove(step.round)
            raise
        self._state_round = step.round

    def _warn_of_replaced_buffers(self, global_buffers: Mapping[str, Tensor]) -> None:
        """Name the constants in which sites differ, because they may come from a site's data."""
        names = []
        for name, trained in self._module.copy_statistics().items():
            own = self._own_buffers[name]
            if own.shape != trained.shape or not trained.equal(global_buffers[name]):
                continue
            if not own.allclose(trained, rtol=1e-3, atol=1e-4):  # aggregation rounds equal values too
                names.append(name)

        if names and self._ranks.rank == 0:
            log.warning(
                "the global model has replaced this site's values of the buffers %s, which training does not change. "
                "Sites exchange all buffers; if one comes from a site's data, keep it at the site with "
                "register_buffer(..., persistent=False)",
                ", ".join(names),
            )

    def _must_end(self, fraction_done: float) -> bool:
        """Report the progress, and return whether the node no longer needs this work."""
        ending = ""
        if self._work is not None:
            ending = self._work.progress(fraction_done)
        return bool(self._ranks.broadcast(ending, str))

    def _submit(self, metrics: Mapping[str, Any]) -> None:
        if self._work is not None:
            weights = self._module.state_dict()
            self._work.submit(
                weights, samples=self._train_samples, metrics=metrics, validation_samples=self._val_samples
            )


def _check_study(work: Work, script_epochs: int) -> None:
    if work.study["privacy"]["epsilon"] is not None:
        problem = (
            "the study has privacy.epsilon, but federate adds no noise, and restores random generators that noise may "
            "come from; use a Task, to which the trainer applies DP-SGD"
        )
        work.fail(problem)
        raise OperatorError(problem)

    total = study_epochs(work)
    if total and script_epochs and total != script_epochs:
        log.warning(
            "the study trains %d epochs (rounds.last times training.epochs), and the script asks for %d. The study "
            "decides; if the script's schedule depends on its number, make the two equal",
            total,
            script_epochs,
        )


def _format_metrics(metrics: Mapping[str, float | None]) -> str:
    parts = []
    for name, value in metrics.items():
        text = "not finite" if value is None else f"{value:.4g}"
        parts.append(f"{name} {text}")
    return ", ".join(parts)


def _print(line: str) -> None:
    print(line, file=sys.stderr, flush=True)  # noqa: T201 - a script has usually not configured logging
