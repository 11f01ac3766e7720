"""The aggregator's phases, and the state of the round in progress."""

from dataclasses import dataclass, field
from enum import Enum
from typing import Literal

import msgspec

from appliance.common.absence import Absence, listed
from appliance.common.ids import Digest, Monotonic, NodeName, RequestId, Term, Version
from appliance.common.model_metadata import GlobalModel, MaskedSum, Metrics, SampleTotal
from appliance.protocol.messages import ModelProposal, ModelStoredAck, Participation, UpdateReady
from appliance.rounds.best_model import EvaluatedModel
from appliance.rounds.exchange import UpdateCollector
from appliance.rounds.members import Attendance

InTheOpen = ModelStoredAck | Participation | UpdateReady
"""The round messages that a member sends under its own name. None of them links an update to its sender."""


class AggregatorPhase(Enum):
    """The aggregator's phase. Each value is the text that ``status`` shows."""

    INACTIVE = "inactive"
    PREPARING = "preparing its key and the base model"
    RESTING = "idle until the next round is due"
    COLLECTING = "collecting updates"
    AGGREGATING = "aggregating"
    REPLICATING = "waiting for enough members to store the proposed model"
    COMMITTING = "committing"
    UNLOCKING = "waiting for the members to unmask the sum"


@dataclass(frozen=True, slots=True)
class AggregationResult:
    """A model or masked sum that has been computed and stored durably, and is ready to be proposed.

    Attributes:
        metrics: the base model's metrics, from the updates' evaluation statistics; None if there were none.
        samples: the total number of training samples in an unmasked sum.
    """

    digest: Digest
    judged: Metrics | None = None
    samples: SampleTotal = 0


@dataclass(frozen=True, slots=True)
class RollbackTarget:
    """The earlier model to restore, the reason, and the id of the operator's request if there was one."""

    model: GlobalModel
    because: str
    request: RequestId | None = None


@dataclass(slots=True)
class RoundState(Attendance):
    """The aggregator's state for one round, from its opening to its commit.

    Attributes:
        collector: collects the sites' updates; None if the round needs none.
        digest: the digest of the proposed model; empty until it has been computed.
        stored_by: the nodes that have stored the proposed model durably.
        members: the cluster size when the round closed.
        missing: the members that had not contributed when the round closed, with their reasons.
        base_metrics: the metrics of the round's base model.
        rollback: if set, the updates are discarded and this earlier model becomes the head.
        samples: the total number of training samples in an unmasked sum.
    """

    updates: UpdateCollector | None = None
    digest: Digest = ""
    stored_by: set[NodeName] = field(default_factory=set)
    members: int = 0
    missing: dict[NodeName, Absence] = field(default_factory=dict)
    judged: Metrics | None = None
    back: RollbackTarget | None = None
    samples: SampleTotal = 0

    @property
    def is_tally(self) -> bool:
        """Whether the round only evaluates the study's last model."""
        return self.agenda.kind == "judge" and self.back is None

    @property
    def makes_lock(self) -> bool:
        """Whether the round's result is a masked sum rather than a model."""
        return self.agenda.is_summed and self.updates is not None

    @property
    def counted(self) -> int:
        """The number of accepted updates."""
        return 0 if self.updates is None else self.updates.counted

    @property
    def answered(self) -> int:
        """The number of members whose update has arrived, whether it was accepted or not."""
        return 0 if self.updates is None else self.updates.answered

    @property
    def judged_head(self) -> EvaluatedModel | None:
        """The base model with its metrics; None if no site has reported any."""
        head, locked = self.agenda.head, self.agenda.locked
        if head is None or self.judged is None:
            return None
        absent, members = (self.missing, self.members) if locked is None else (locked.absent, locked.voters)
        return EvaluatedModel(head.version, head.digest, self.judged, frozenset(absent), members)

    @property
    def progress(self) -> str:
        """The round's progress, for operators."""
        text = "" if self.updates is None else self.updates.progress(self)
        if self.absent:
            text += f"; {listed(self.absent)} can't train now"
        if self.missed:
            text += f", below the quorum at {self.missed} deadline{'s' if self.missed > 1 else ''}"
        return text

    def shortfall(self, quorum: int) -> str:
        """Return the log message for a round that missed its quorum at the deadline."""
        return (
            f"round {self.round} reached its deadline with {self.counted} of the {quorum} updates that it needs, "
            "and is reopened; check p2pfl-node status for missing sites, or raise rounds.deadline_s"
        )

    def replication(self, needed: int) -> str:
        """Describe the progress of replication, for operators."""
        what = "masked sum" if self.makes_lock else "proposed model"
        return f"waiting for {needed} members to store the {what}: {len(self.stored_by)} so far"

    def store(self, member: NodeName, digest: Digest) -> None:
        """Record a member's acknowledgement if it is for the proposed model."""
        if digest == self.digest:
            self.stored_by.add(member)

    @property
    def version(self) -> Version:
        """The version that the round produces; the head's version for a final evaluation, which produces none."""
        head = self.agenda.head
        return 0 if head is None else head.version + (0 if self.is_tally else 1)

    def as_proposed(self, cluster: str, leader: NodeName, term: Term) -> ModelProposal:
        """Build the leader statement that proposes the round's result."""
        kind: Literal["model", "sum", "opened", "earlier"] = "model"
        if self.back is not None or (self.updates is None and self.agenda.locked is None):
            kind = "earlier"
        elif self.agenda.is_summed:
            kind = "sum" if self.makes_lock else "opened"
        return ModelProposal(cluster, leader, term, self.round, self.version, self.digest, kind)

    def as_locked_sum(self, term: Term, leader: NodeName, now: Monotonic) -> MaskedSum:
        """Build the log entry that must be committed before the sum can be unmasked."""
        roster = None if self.updates is None else self.updates.roster
        assert roster is not None  # noqa: S101 - a masked sum always has a cohort
        return MaskedSum(
            study=roster.study,
            round=roster.round,
            term=term,
            leader=leader,
            base=roster.base,
            roster=roster.id,
            digest=self.digest,
            members=roster.members,
            holders=roster.holders,
            voters=len(roster.voters),
            absent=self.missing,
            duration_s=now - self.opened_at,
            epsilon=self.epsilon,
        )

    def as_global_model(self, term: Term, leader: NodeName, now: Monotonic, key_id: bytes = b"") -> GlobalModel:
        """Build the next entry of the study's lineage. The I/O adapter fills in its wall time."""
        agenda, back = self.agenda, self.back
        locked = None if back else agenda.locked
        head_epsilon = 0.0 if agenda.head is None else agenda.head.epsilon  # a rollback refunds no privacy budget
        model = GlobalModel(
            study=agenda.study.name,
            version=self.version,
            round=self.round,
            term=term,
            leader=leader,
            digest=self.digest,
            base=None if agenda.head is None else agenda.head.digest,
            members=self.members,
            updates=0 if back else self.counted,
            samples=0 if back or self.updates is None else self.updates.samples,
            committed_at=0.0,
            duration_s=now - self.opened_at,
            task=agenda.first.task,
            classes=agenda.first.classes,
            judged=self.judged,
            absent={} if back else self.missing,
            rolled_back_to=None if back is None else back.model.version,
            because="" if back is None else back.because,
            request=None if back is None else back.request,
            key_id=key_id if self.counted and not back else b"",
            is_tally=self.is_tally,
            epsilon=max(self.epsilon, head_epsilon),
        )
        return model if locked is None else _of_sum(model, locked, self.samples)


def _of_sum(model: GlobalModel, locked: MaskedSum, samples: SampleTotal) -> GlobalModel:
    """Complete an entry with the data of the committed masked sum, which an earlier leader may have collected."""
    return msgspec.structs.replace(
        model,
        members=locked.voters,
        updates=len(locked.members),
        samples=samples,
        duration_s=locked.duration_s + model.duration_s,
        absent=locked.absent,
        roster=locked.roster,
        epsilon=max(locked.epsilon, model.epsilon),
    )
