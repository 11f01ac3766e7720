"""The epochs of a study, for a library's trainer that has its own loop and asks for one epoch at a time."""

from collections.abc import Iterator, Sequence
from typing import Any

from torch import nn

from appliance.common.errors import OperatorError
from appliance.site.client import Site
from appliance.site.pytorch.federated_loop import Evaluate, FederatedLoop, Membership, study_epochs
from appliance.site.pytorch.ranks import Ranks


class TrainerEpochs:
    """A callback calls ``plan``, ``start``, ``next`` until that returns None, and ``finish``.

    Methods raise OperatorError.

    Attributes:
        total: the number of epochs that the trainer's schedule spans.
    """

    def __init__(self, membership: Membership, *, train_samples: int, val_samples: int, keep: Sequence[Any]) -> None:
        self.total = 0
        self._membership = membership
        self._train_samples = train_samples
        self._val_samples = val_samples
        self._keep = keep
        self._script_epochs = 0
        self._loop: FederatedLoop | None = None
        self._epochs: Iterator[int] = iter(())
        self._has_ended = False

    def plan(self, script_epochs: int) -> int:
        """Wait for the study's first work, and return ``total``. The trainer needs it to create its scheduler."""
        ranks = Ranks()
        total = None
        if ranks.rank == 0:
            with Site(self._membership.socket) as site:
                work = next(site.work(self._membership.study, until_finished=True), None)
            if work is not None:
                total = study_epochs(work)

        self._script_epochs = script_epochs
        self.total = ranks.broadcast(total, int) or script_epochs
        return self.total

    def start(self, model: nn.Module, evaluate: Evaluate, trainer_objects: Sequence[Any]) -> None:
        """``trainer_objects`` are kept like those of ``keep``."""
        self._loop = FederatedLoop(
            model,
            evaluate,
            train_samples=self._train_samples,
            val_samples=self._val_samples,
            keep=[*trainer_objects, *self._keep],
        )
        self._epochs = self._loop.run(self._membership, range(self._script_epochs))

    def next(self) -> int | None:
        """Submit a finished round, and return the number of the next epoch from 0; None once the study has ended."""
        epoch = next(self._epochs, None)
        if epoch is None:
            self._has_ended = True
        elif epoch >= self.total:
            raise OperatorError(
                f"the trainer's schedule ends after {self.total} epochs, but the study goes on; set rounds.last"
            )
        return epoch

    def finish(self) -> None:
        """Leave the latest global model in the trainer, whatever it has loaded or trained since."""
        if self._loop is None or not self._has_ended:
            raise OperatorError(
                "the trainer has stopped before the study's end; remove its early stopping or time limit, and set "
                "rounds.patience in the study"
            )
        self._loop.load_global_model()
