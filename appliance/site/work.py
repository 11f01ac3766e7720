"""The work that a node gives its trainer, and the results."""

from concurrent.futures import Future
from typing import Literal

from msgspec import Struct

from appliance.common.errors import OperatorError, PrivacyError
from appliance.common.ids import Digest, Round, StudyName
from appliance.common.model_metadata import Accuracy, Classes, Loss, MetricNames, RoundKind, SampleCount
from appliance.common.settings import NonNegative
from appliance.common.study import Study
from appliance.site.client import Ending, FailureKind

WorkKind = Literal["first"] | RoundKind


class WorkOrder(Struct, frozen=True):
    """Tells the trainer what to do.

    Attributes:
        kind: ``first``: make the untrained model with which the study begins. ``train``: judge the base, then train
            from it. ``judge``: only judge the base. ``describe``: return the sums of this site's columns.
        round: the open round, or the next one.
        base: the model to start from; None for a fresh network, only with ``first``.
        study: the whole study.
        task: the fingerprint of the study's task; a site with another fingerprint must not train. Empty: not known yet.
        classes: how many classes the task has; 0 if it isn't a classification.
        columns: for how many columns ``describe`` returns sums.
        metrics: the names of the task's own metrics.
        number: unique among all work of this node; set when the trainer can take the work. The round isn't unique: it
            may be opened again for another study, and a study's first model is made while a round is open.
    """

    kind: WorkKind
    round: Round
    base: Digest | None
    study: Study
    task: str = ""
    classes: Classes = 0
    columns: int = 0
    metrics: MetricNames = ()
    number: int = 0


class WorkResult(Struct, frozen=True):
    """A finished training, durable on the node's disk.

    Attributes:
        digest: of the trained weights, which lie in ``UpdateStore.weights``.
        samples: how many training samples they were trained on.
        counts: how good the base is on this site's held-out rows (``appliance.aggregation.counts``).
        kept: the counts on the held-out rows that ``counts`` leaves out. They stay at this site. Empty: no such rows.
        task, classes, metrics: the task's, as in ``WorkOrder``; only with a study's first model.
        epsilon: the epsilon that the study has spent here so far; 0 if it has no privacy budget.
    """

    digest: Digest
    samples: SampleCount = 0
    counts: bytes = b""
    task: str = ""
    classes: Classes = 0
    metrics: MetricNames = ()
    epsilon: NonNegative = 0.0
    kept: bytes = b""


class Quality(Struct, frozen=True, forbid_unknown_fields=True):
    """How good a model is."""

    accuracy: Accuracy
    loss: Loss


class IdlePolicy(Struct, frozen=True):
    """What a trainer may do for its own site alone while the node needs nothing.

    Attributes:
        may_train: whether this site's training hours allow training now.
        is_idle: whether the cluster has no study left to train.
        studies: the digests of all studies, by name; None: this node doesn't know them at present.
    """

    may_train: bool = False
    is_idle: bool = False
    studies: dict[StudyName, Digest] | None = None


class Assignment:
    """One piece of work, and its result. A thread waits for the result; the event loop sets it.

    Attributes:
        share: how much of the work is done, 0 to 1.
        problem: what the trainer's operator should mend, though the work goes on; empty if all is well.
        ending: how the work ended early; empty if it didn't.
        quality: of the new weights on this site's held-out rows; None until the trainer has reported it.
    """

    def __init__(self, order: WorkOrder) -> None:
        self.order = order
        self.share = 0.0
        self.problem = ""
        self.ending: Ending = ""
        self.quality: Quality | None = None
        self._result: Future[WorkResult | None] = Future()

    @property
    def is_over(self) -> bool:
        """Whether nobody waits for the result any more."""
        return self._result.done()

    def wait(self) -> WorkResult | None:
        """Return what was handed in; None if the work was ended early. Raises OperatorError if it failed."""
        return self._result.result()

    def end(self, how: Ending) -> None:
        """Stop waiting for the result. The trainer learns that when it next reports its progress."""
        if not self.is_over:
            self.ending = how
            self._result.set_result(None)

    def hand_in(self, finished: WorkResult) -> None:
        """Set the result."""
        self.share = 1.0
        self._result.set_result(finished)

    def fail(self, reason: str, why: FailureKind = "task") -> None:
        """Have ``wait`` raise PrivacyError if the privacy budget is spent, else OperatorError."""
        self._result.set_exception(PrivacyError(reason) if why == "privacy" else OperatorError(reason))
