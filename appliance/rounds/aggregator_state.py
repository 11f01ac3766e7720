"""The phases of the aggregator, and what a round has collected so far."""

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
"""What a member tells the leader of a round, under its own name: nothing that says which update is whose."""


class AggregatorPhase(Enum):
    """What the aggregator does; each value is how ``status`` says it."""

    INACTIVE = "inactive"
    PREPARING = "preparing its key and the base model"
    RESTING = "resting until the next round is due"
    COLLECTING = "collecting updates"
    AGGREGATING = "aggregating"
    REPLICATING = "waiting for enough members to store the proposed model"
    COMMITTING = "committing"
    UNLOCKING = "waiting for the members to open the sum"


@dataclass(frozen=True, slots=True)
class AggregationResult:
    """A proposed model that the aggregator's thread made durable.

    Attributes:
        judged: the metrics of the round's base, from the counts that came with the updates; None if there were none.
        samples: of all updates in an opened sum.
    """

    digest: Digest
    judged: Metrics | None = None
    samples: SampleTotal = 0


@dataclass(frozen=True, slots=True)
class RollbackTarget:
    """An earlier model from which the cluster should go on, and why; ``request``: the id of an operator's request."""

    model: GlobalModel
    because: str
    request: RequestId | None = None


@dataclass(slots=True)
class RoundState(Attendance):
    """The round under way, from its opening to its commit.

    Attributes:
        updates: what gathers the sites' updates; None if the round needs none.
        digest: of the proposed model; empty until it is made.
        stored_by: nodes that hold the proposed model durably.
        members: how many nodes the cluster had when the round closed.
        missing: the members that did not contribute when the round closed, and why.
        judged: the metrics of the round's base.
        back: no updates count: this earlier model becomes the head again.
        samples: of all updates in an opened sum.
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
        """Whether the round only judges the study's last model."""
        return self.agenda.kind == "judge" and self.back is None

    @property
    def makes_lock(self) -> bool:
        """Whether the round gives a locked sum, and no model yet."""
        return self.agenda.is_summed and self.updates is not None

    @property
    def counted(self) -> int:
        """How many updates are here, and count."""
        return 0 if self.updates is None else self.updates.counted

    @property
    def answered(self) -> int:
        """How many members are not waited for any more."""
        return 0 if self.updates is None else self.updates.answered

    @property
    def judged_head(self) -> EvaluatedModel | None:
        """How good the round's base is, if any site has told."""
        head, locked = self.agenda.head, self.agenda.locked
        if head is None or self.judged is None:
            return None
        absent, members = (self.missing, self.members) if locked is None else (locked.absent, locked.voters)
        return EvaluatedModel(head.version, head.digest, self.judged, frozenset(absent), members)

    @property
    def progress(self) -> str:
        """How far the round is, for an operator."""
        text = "" if self.updates is None else self.updates.progress(self)
        if self.absent:
            text += f"; {listed(self.absent)} can't train now"
        if self.missed:
            text += f", below the quorum at {self.missed} deadline{'s' if self.missed > 1 else ''}"
        return text

    def shortfall(self, quorum: int) -> str:
        """Say that the deadline came before the quorum, for the log."""
        return (
            f"round {self.round} reached its deadline with {self.counted} of the {quorum} updates that it needs, "
            "and is opened again; see who is missing in p2pfl-node status, or raise rounds.deadline_s"
        )

    def replication(self, needed: int) -> str:
        """Say how far the proposed model is, for an operator."""
        what = "locked sum" if self.makes_lock else "proposed model"
        return f"waiting for {needed} members to store the {what}: {len(self.stored_by)} do"

    def store(self, member: NodeName, digest: Digest) -> None:
        """A member holds a model durably."""
        if digest == self.digest:
            self.stored_by.add(member)

    @property
    def version(self) -> Version:
        """The version that the round makes; the head's for a tally, which makes none."""
        head = self.agenda.head
        return 0 if head is None else head.version + (0 if self.is_tally else 1)

    def as_proposed(self, cluster: str, leader: NodeName, term: Term) -> ModelProposal:
        """Return the leader's statement about the proposed model."""
        kind: Literal["model", "sum", "opened", "earlier"] = "model"
        if self.back is not None or (self.updates is None and self.agenda.locked is None):
            kind = "earlier"
        elif self.agenda.is_summed:
            kind = "sum" if self.makes_lock else "opened"
        return ModelProposal(cluster, leader, term, self.round, self.version, self.digest, kind)

    def as_locked_sum(self, term: Term, leader: NodeName, now: Monotonic) -> MaskedSum:
        """Return what is committed before anybody can read the sum."""
        roster = None if self.updates is None else self.updates.roster
        assert roster is not None  # noqa: S101 - a sum came of it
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
        """Return the next entry of the study's lineage; its wall time is for the shell to fill in."""
        agenda, back = self.agenda, self.back
        locked = None if back else agenda.locked
        head_epsilon = 0.0 if agenda.head is None else agenda.head.epsilon  # no rollback takes back what was told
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
    """Return the entry for what came of a committed sum, whoever led when the updates were collected."""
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
