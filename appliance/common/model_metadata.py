"""What is known of a model: its metrics, and its place in the lineage."""

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from appliance.common.absence import Absence
from appliance.common.ids import Digest, NodeName, RequestId, Round, StudyName, Term, Version

Accuracy = Annotated[float, Meta(ge=0.0, le=1.0)]
Loss = Annotated[float, Meta(ge=-1.7976931348623157e308, le=1.7976931348623157e308)]
"""Any finite number: a loss that is a likelihood may be below 0."""
MOST_SAMPLES = 10**12
SampleCount = Annotated[int, Meta(ge=0, le=MOST_SAMPLES)]
SampleTotal = Annotated[int, Meta(ge=0, le=MOST_SAMPLES * 100_000)]
"""Of all updates of a model: whatever each update claims, the sum can be committed and read again."""
LATEST = 1e12
"""In seconds since 1970: later than any system clock can be set to."""
WallTime = Annotated[float, Meta(ge=0.0, le=LATEST)]
"""NaN and infinity are not valid: JSON can't hold them, so a lying leader could make its lineage unreadable."""

Epsilon = Annotated[float, Meta(ge=0.0, le=1e9)]
"""Of differential privacy: how much models may tell about any single row."""

MOST_CLASSES = 1000
"""With more classes, a site's counts would be longer than many models."""
Classes = Annotated[int, Meta(ge=0, le=MOST_CLASSES)]

MetricName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9 %._/()-]{0,39}\Z")]
"""What a task calls a metric of its own, for people."""
MOST_METRICS = 8
MetricNames = Annotated[tuple[MetricName, ...], Meta(max_length=MOST_METRICS)]

Encoding = Literal["float32", "float16", "int8"]
"""How an update's weights are written for their way to the leader (``appliance.aggregation.compression``)."""


RoundKind = Literal["describe", "train", "judge"]
"""What the sites do in a round. ``describe``: tell sums of their tables' columns, before the first training. ``train``:
judge the base and train. ``judge``: only judge the base, which is the study's last model."""


class Metrics(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How well a model does on held-out data.

    Attributes:
        accuracy: share of right answers, 0 to 1; see ``has_accuracy``.
        loss: mean of the task's loss per sample: by default the cross entropy, in nats.
        samples: how many held-out samples were judged.
        f1, auroc, average_precision: of the second class if there are two, else the mean over the classes; None if the
            task is not a classification, or a class has no sample.
        calibration_error: the expected difference between the model's confidence and its accuracy.
        own: the task's own metrics, by name: means over the samples for which each is defined.
        usual: the share of the most common class: the accuracy of a model that always answers that.
    """

    accuracy: Accuracy
    loss: Loss
    samples: SampleCount
    f1: Accuracy | None = None
    auroc: Accuracy | None = None
    average_precision: Accuracy | None = None
    calibration_error: Accuracy | None = None
    own: Annotated[dict[MetricName, Loss], Meta(max_length=MOST_METRICS)] = {}
    usual: Accuracy | None = None

    @property
    def has_accuracy(self) -> bool:
        """Whether ``accuracy`` means anything. A task without classes may have no right answers, and then reports 0."""
        return self.usual is not None or self.accuracy > 0

    def __str__(self) -> str:
        """Return the metrics that nearly every task has, and the task's own."""
        accuracy = f"accuracy {self.accuracy:.4f}, " if self.has_accuracy else ""
        own = "".join(f", {name} {value:g}" for name, value in self.own.items())
        return f"{accuracy}loss {self.loss:.4f}{own}"


class GlobalModel(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="GlobalModel"):
    """One entry of a study's lineage: a committed global model (``/v1/lineage``).

    A model is judged in the round after its own, by all sites before they train. So an entry says how good its *base*
    is, and the next entry how good this model is.

    Attributes:
        version: 0 for the initial model, then one more for each.
        round: the round that made it. Rounds are counted over all studies. A rollback takes the place of a round, and
            so does the commit of an initial model.
        term, leader: of the node that aggregated it.
        base: the digest of the model before it; None for the initial model.
        members: how many nodes the cluster had when the round closed.
        updates: how many updates the model is made of.
        samples: how many training samples those updates stand for.
        committed_at: seconds since 1970, the leader's wall clock; a record, never compared.
        duration_s: from the opening of the round to the proposal of this model, on the leader's monotonic clock.
        task: the fingerprint of what the lineage learns.
        classes: how many classes it tells apart; 0 if the task is not a classification.
        judged: the metrics of the base, from the counts of all sites; None if there were none.
        absent: the members that did not contribute, and why.
        rolled_back_to: the version whose bytes are the head again; None where a round made the model.
        because: why the cluster went back: an operator asked for it, or the base was too much worse.
        request: the id of the operator's request to go back.
        key_id: of the leader's key to which the updates were sealed. It tells which updates counted, as a round can be
            opened more than once. Empty if none did.
        is_tally: the round made no model. It only judged the study's last one, which this entry names again.
        roster: of the locked sum that this model was made of; empty if the leader has opened each update.
        epsilon: how much the study's models so far may tell of any single row; 0 if it has no budget.
        study_digest: binds the entry to its study, whose name may be used again. From protocol 2 on.
    """

    study: StudyName
    version: Version
    round: Round
    term: Term
    leader: NodeName
    digest: Digest
    base: Digest | None
    members: Annotated[int, Meta(ge=0, le=100_000)]
    updates: Annotated[int, Meta(ge=0, le=100_000)]
    samples: SampleTotal
    committed_at: WallTime
    duration_s: Annotated[float, Meta(ge=0.0, le=1e9)] = 0.0
    task: Annotated[str, Meta(max_length=300)] = ""
    classes: Classes = 0
    judged: Metrics | None = None
    absent: Annotated[dict[NodeName, Absence], Meta(max_length=1000)] = {}
    rolled_back_to: Version | None = None
    because: Annotated[str, Meta(max_length=300)] = ""
    request: RequestId | None = None
    key_id: Annotated[bytes, Meta(max_length=32)] = b""
    is_tally: bool = False
    roster: Annotated[bytes, Meta(max_length=32)] = b""
    epsilon: Epsilon = 0.0
    study_digest: Digest | UnsetType = UNSET

    def stamped(self, now: float) -> "GlobalModel":
        """Return this entry with the wall time ``now``, or the nearest time that every node can read."""
        return msgspec.structs.replace(self, committed_at=min(max(now, 0.0), LATEST))


class MaskedSum(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, tag="LockedSum"):
    """A round's updates, added up and still locked. Once this is committed, the members open it, and no other sum of
    the round.

    Attributes:
        base: the study's newest model, from which the updates were trained.
        roster: names the ``Roster`` that all of its members have agreed on.
        digest: of the masked numbers.
        members: the sites whose updates are in the sum, sorted.
        holders: the nodes that have shares of their locks, sorted.
        voters: how many members the cluster had.
        absent: the others, and why their updates are not in it.
        duration_s: from the opening of the round to this sum.
        epsilon: as of a ``GlobalModel``.
    """

    study: StudyName
    round: Round
    term: Term
    leader: NodeName
    base: Digest
    roster: Annotated[bytes, Meta(min_length=32, max_length=32)]
    digest: Digest
    members: Annotated[tuple[NodeName, ...], Meta(max_length=1000)]
    holders: Annotated[tuple[NodeName, ...], Meta(max_length=1000)]
    voters: Annotated[int, Meta(ge=0, le=100_000)]
    absent: Annotated[dict[NodeName, Absence], Meta(max_length=1000)] = {}
    duration_s: Annotated[float, Meta(ge=0.0, le=1e9)] = 0.0
    epsilon: Epsilon = 0.0


class TensorLayout(Struct, frozen=True, forbid_unknown_fields=True):
    """The name, dtype (safetensors' word, such as ``F32``) and shape of one tensor of a model."""

    name: str
    dtype: str
    shape: tuple[int, ...]


ModelLayout = tuple[TensorLayout, ...]
"""All tensors of a model, sorted by name: what an update must match exactly."""


class Gain(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a global model is worth to a site, on its held-out rows. No other site is told.

    Attributes:
        together: how good that model is here.
        alone: how good the site's own model is, trained without the others; None without such a model.
        own: how good the site's answers are, which come from both models; None if only the global one answers.
        saved: how much lower a row's mean loss is with these answers than with the own model.
        error: the standard error of ``saved``.
        why: why this site has no model or no answers of its own, in a sentence; else empty.
    """

    model: Digest
    together: Metrics
    alone: Metrics | None = None
    own: Metrics | None = None
    saved: Loss = 0.0
    error: Annotated[float, Meta(ge=0.0, le=1.7976931348623157e308)] = 0.0
    why: Annotated[str, Meta(max_length=1000)] = ""

    @property
    def answer(self) -> Metrics:
        """How good this site's answers are."""
        return self.own or self.together

    @property
    def pays(self) -> bool | None:
        """Whether joining pays for this site; None if it has too few rows to tell.

        With two standard errors as the limit, a quarter of the verdicts was wrong in our measurements.
        """
        return None if abs(self.saved) <= _SURE * self.error or not self.error else self.saved > 0


_SURE = 3.0
