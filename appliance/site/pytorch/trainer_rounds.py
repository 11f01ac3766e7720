"""The rounds of a study, for a library's trainer that has its own loop and asks for one part at a time."""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import nn

from appliance.common.errors import OperatorError
from appliance.site.client import Site
from appliance.site.pytorch.evaluation import Evaluate
from appliance.site.pytorch.federated_loop import FederatedLoop, ScriptArguments
from appliance.site.pytorch.kept_state import saved_rounds
from appliance.site.pytorch.membership import Membership, Round
from appliance.site.pytorch.notices import Notices
from appliance.site.pytorch.ranks import Ranks
from appliance.site.pytorch.schedules import EpochSchedule, Schedule, StepSchedule
from appliance.site.work import Work
from appliance.site.yielding import FinalWork, find_final_order


class TrainerRounds:
    """A callback calls ``plan_epochs`` or ``plan_steps``, ``start``, ``next`` until that returns None, and ``finish``.

    Methods raise OperatorError.

    Attributes:
        end: the epoch or step with which the trainer's schedule ends.
    """

    def __init__(self, membership: Membership, arguments: ScriptArguments) -> None:
        self.notices = Notices()
        self.end = 0
        self._membership = membership
        self._arguments = arguments
        self._schedule: Schedule = EpochSchedule(None)
        self._first_round: Round | None = None
        self._loop: FederatedLoop | None = None
        self._numbers: Iterator[int] = iter(())
        self._has_ended = False

    @property
    def counts_steps(self) -> bool:
        return isinstance(self._schedule, StepSchedule)

    def has_kept_state(self) -> bool:
        """Return whether this site has begun to train in the study, so that the script was restarted."""
        round_ = self._await_first_round()
        if round_ is None:
            return False

        ranks = Ranks()
        saved = saved_rounds(self._membership.state_directory(round_, ranks))
        return bool(ranks.intersect(saved))

    def plan_epochs(self, own: range) -> int:
        """Return ``end``, which the trainer needs to create its scheduler."""
        self._schedule = EpochSchedule(own)
        round_ = self._await_first_round()
        self.end = own.stop if round_ is None else self._schedule.of_study(round_).stop
        return self.end

    def plan_steps(self, own: range) -> None:
        self._schedule = StepSchedule(own)
        self.end = own.stop

    def disable_early_stopping(self) -> None:
        self.notices.add(
            "early-stopping",
            "the trainer's early stopping is turned off, because one site can't end the study. Set rounds.patience in "
            "the study instead, and remove the callback",
        )

    def start(
        self,
        model: nn.Module,
        evaluate: Evaluate,
        trainer_objects: Sequence[Any],
        trainer_state: Mapping[str, Any],
        *,
        has_validation_set: bool,
        scheduler_paces: Mapping[int, float],
    ) -> None:
        """``trainer_objects`` are kept like those of ``keep``. Stored states depend on their order."""
        arguments = dataclasses.replace(
            self._arguments,
            keep=[*trainer_objects, *self._arguments.keep],
            trainer_objects=len(trainer_objects),
            scheduler_paces=scheduler_paces,
        )
        if not has_validation_set:
            if arguments.val_samples:
                self.notices.add(
                    "no-metrics",
                    "the study has no metrics: the script gives val_samples, but the trainer has no validation set. "
                    "Give it one, or remove val_samples",
                )
            arguments = dataclasses.replace(arguments, val_samples=0)

        self._loop = FederatedLoop(
            model, evaluate, arguments, self._schedule, self.notices, trainer_state=trainer_state
        )
        self._numbers = self._loop.run(self._membership, yields_each_step=not self.counts_steps)

    def next(self) -> range | None:
        """Submit a finished round, and return the next epoch or the next round's steps; None once the study ends."""
        number = next(self._numbers, None)
        if number is None or self._loop is None:
            self._has_ended = True
            return None

        if not self.counts_steps and number >= self.end:
            raise OperatorError(
                f"the trainer's schedule ends after {self.end} epochs, but the study goes on",
                remedy="set rounds.last; if an amendment has raised it, start the script again",
            )
        return self._loop.part

    def finish(self) -> None:
        """Raise OperatorError if the trainer has left its loop by itself."""
        if not self._has_ended:
            raise OperatorError(
                "the trainer has stopped before the study's end",
                remedy="remove its time limit, or the callback that stops it, and set rounds.patience in the study",
            )

    def load_global_model(self) -> None:
        if self._loop is not None:
            self._loop.load_global_model()

    def _await_first_round(self) -> Round | None:
        """Wait for the study's first work, and return its round; None if the study has ended."""
        if self._first_round is not None:
            return self._first_round

        ranks = Ranks()
        if ranks.rank == 0:
            with Site(self._membership.socket) as site:
                work = self._await_first_work(site)
                self._first_round = None if work is None else Round.of_work(work)
        self._first_round = ranks.broadcast(self._first_round, Round)
        return self._first_round

    def _await_first_work(self, site: Site) -> Work | None:
        study = self._membership.study
        checkpoints = self._membership.checkpoints
        order = find_final_order(site, checkpoints, study)
        if order is None:
            if work := next(site.work(study, until_finished=True), None):
                return work
            order = find_final_order(site, checkpoints, study)
        return None if order is None else FinalWork(site._connection, order)
