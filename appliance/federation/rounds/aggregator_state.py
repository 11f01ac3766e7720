"""The aggregator's phases, and the state of the round in progress."""

import math
from dataclasses import dataclass, field
from enum import Enum
from typing import Literal

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Digest, Monotonic, NodeName, RequestId, Round, Term
from appliance.federation.rounds.exchange_interfaces import UpdateCollector
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.studies.best_model import EvaluatedModel
from appliance.federation.studies.provenance import (
    committed_epsilon,
    sum_epsilon,
    unaccounted_epsilon,
    unaccounted_flag,
)
from appliance.federation.studies.round_plan import RoundPlan, masked_sum_entry, with_masked_sum
from appliance.protocol.messages import (
    AGGREGATED_MODEL,
    EXISTING_MODEL,
    MASKED_SUM,
    UNMASKED_MODEL,
    ModelProposal,
)
from appliance.protocol.model_metadata import FINAL_EVALUATION, GlobalModel, MaskedSum, Metrics, RoundTimes, SampleTotal


class AggregatorPhase(Enum):
    """The aggregator's phase. Each value is the text that ``status`` shows."""

    INACTIVE = "inactive"
    PREPARING = "preparing its key and the base model"
    IDLE = "idle until the sites have finished a round"
    COLLECTING = "collecting updates"
    AGGREGATING = "aggregating"
    REPLICATING = "waiting for enough members to store the proposed model"
    COMMITTING = "committing"
    UNMASKING = "waiting for the members to unmask the sum"


@dataclass(frozen=True, slots=True)
class AggregationResult:
    """A model or masked sum that has been computed and stored durably, and is ready to be proposed.

    Attributes:
        metrics: the base model's metrics, from the updates' evaluation statistics; None if there were none.
        samples: the total number of training samples in an unmasked sum.
        sum_bytes: the size of a sharded masked sum; 0 for any other result.
        column_totals: ``ColumnTotals.content`` after a statistics round; otherwise empty.
    """

    digest: Digest
    metrics: Metrics | None = None
    samples: SampleTotal = 0
    sum_bytes: int = 0
    column_totals: bytes = b""


@dataclass(frozen=True, slots=True)
class RollbackTarget:
    """The earlier model to restore, the reason, and the id of the operator's request if there was one."""

    model: GlobalModel
    reason: str
    request: RequestId | None = None


@dataclass(slots=True)
class RoundState:
    """The aggregator's state for one round, from its opening to its commit.

    Attributes:
        plan: the round's plan when it was opened.
        participation: the sites' status in the round, which the node keeps up to date.
        epsilon, is_unaccounted: those of ``participation`` when the collection ended.
        collector: collects the sites' updates; None if the round needs none.
        digest: the digest of the proposed model; empty until it has been computed.
        stored_by: the nodes that have stored the proposed model durably.
        members: the number of sites that the round's log entry records.
        missing: the members that had not contributed when the round closed, with their reasons.
        base_metrics: the metrics of the round's base model.
        rollback: if set, the updates are discarded and this earlier model becomes the current global model again.
        samples: the total number of training samples in an unmasked sum.
        sum_bytes: the size of the result if it is a sharded masked sum; otherwise 0.
        delivery_at: the time at which the delivery of updates last began; -inf until it has.
        replicating_at: the time at which the leader had stored the result; -inf until it has.
        sum_times: the times of the round up to its masked sum, if this leader collected the sum.
    """

    plan: RoundPlan
    participation: RoundParticipation
    opened_at: Monotonic
    epsilon: float = 0.0
    is_unaccounted: bool = False
    collector: UpdateCollector | None = None
    digest: Digest = ""
    stored_by: set[NodeName] = field(default_factory=set)
    members: int = 0
    missing: dict[NodeName, Absence] = field(default_factory=dict)
    base_metrics: Metrics | None = None
    rollback: RollbackTarget | None = None
    samples: SampleTotal = 0
    sum_bytes: int = 0
    delivery_at: float = -math.inf
    replicating_at: float = -math.inf
    sum_times: RoundTimes | None = None

    @property
    def round(self) -> Round:
        return self.plan.round

    @property
    def began_at(self) -> Monotonic:
        """The start of the time that the round's entry records. It includes the sites' training."""
        if self.collector is None:
            return self.opened_at
        return min(self.participation.begins_at, self.opened_at)

    @property
    def deadline(self) -> Monotonic:
        if self.collector is None:
            return Monotonic(self.opened_at + self.plan.study.rounds.deadline_s)
        return self.participation.deadline

    def times(self, now: Monotonic) -> RoundTimes | None:
        """Return the times of the round so far; None if it needs no updates, or another leader collected them."""
        if self.collector is not None:
            finished_at = min(self.participation.finished_at, self.opened_at)
            trained_at = max(finished_at, self.began_at)
            transfer_began_at = max(self.opened_at, self.delivery_at)
            return RoundTimes(training_s=trained_at - self.began_at, transfer_s=now - transfer_began_at)

        if self.sum_times is None:
            return None

        # Unmasking began at ``opened_at``, and counts as transfer.
        transfer_s = self.sum_times.transfer_s + now - self.opened_at
        return RoundTimes(training_s=self.sum_times.training_s, transfer_s=transfer_s)

    @property
    def is_final_evaluation(self) -> bool:
        """Whether the round only evaluates the study's last model."""
        return self.plan.kind == FINAL_EVALUATION and self.rollback is None

    @property
    def produces_masked_sum(self) -> bool:
        """Whether the round's result is a masked sum rather than a model."""
        return self.plan.uses_secagg and self.collector is not None

    @property
    def accepted_count(self) -> int:
        """The number of accepted updates."""
        return 0 if self.collector is None else self.collector.accepted_count

    @property
    def evaluated_head(self) -> EvaluatedModel | None:
        """The base model with its metrics; None if no site has reported any."""
        head = self.plan.head
        if head is None or self.base_metrics is None:
            return None

        masked_sum = self.plan.masked_sum
        if masked_sum is None:
            absent = frozenset(self.missing)
            members = self.members
        else:
            absent = frozenset(masked_sum.absent)
            members = masked_sum.site_count
        return EvaluatedModel(
            version=head.version, digest=head.digest, metrics=self.base_metrics, absent=absent, members=members
        )

    def build_proposal(self, cluster: str, leader: NodeName, term: Term) -> ModelProposal:
        """Build the leader statement that proposes the round's result."""
        is_rollback = self.rollback is not None
        has_updates = self.collector is not None or self.plan.masked_sum is not None

        kind: Literal["model", "sum", "opened", "earlier"]
        if is_rollback or not has_updates:
            kind = EXISTING_MODEL
        elif self.produces_masked_sum:
            kind = MASKED_SUM
        elif self.plan.uses_secagg:
            kind = UNMASKED_MODEL
        else:
            kind = AGGREGATED_MODEL

        version = self.plan.version(is_rollback=is_rollback)
        return ModelProposal(
            cluster=cluster, leader=leader, term=term, round=self.round, version=version, digest=self.digest, kind=kind
        )

    def build_masked_sum(self, term: Term, leader: NodeName, now: Monotonic) -> MaskedSum:
        """Build the log entry that must be committed before the sum can be unmasked."""
        cohort = None if self.collector is None else self.collector.cohort
        assert cohort is not None  # noqa: S101 - a masked sum always has a cohort

        epsilon = self.epsilon
        if self.is_unaccounted:
            # ``MaskedSum`` has no field ``is_unaccounted``. A special epsilon stands for the flag.
            epsilon = unaccounted_epsilon(self.plan) or self.epsilon

        return masked_sum_entry(
            cohort,
            term,
            leader,
            digest=self.digest,
            absent=self.missing,
            duration_s=now - self.began_at,
            epsilon=epsilon,
        )

    def build_global_model(self, term: Term, leader: NodeName, now: Monotonic, key_id: bytes = b"") -> GlobalModel:
        """Build the next entry of the study's lineage. The I/O adapter fills in its wall time."""
        plan = self.plan
        rollback = self.rollback
        model = plan.model_entry(term, leader, self.members, is_rollback=rollback is not None)
        model = replace(
            model,
            digest=self.digest,
            duration_s=now - self.began_at,
            judged=self.base_metrics,
            epsilon=max(self.epsilon, committed_epsilon(plan)),
            is_unaccounted=unaccounted_flag(plan, is_reported=self.is_unaccounted),
            is_better=plan.is_better(self.base_metrics),
        )
        if rollback is not None:
            return replace(
                model, rolled_back_to=rollback.model.version, because=rollback.reason, request=rollback.request
            )

        samples = 0 if self.collector is None else self.collector.samples
        model = replace(
            model,
            updates=self.accepted_count,
            samples=samples,
            absent=self.missing,
            key_id=key_id if self.accepted_count else b"",
            times=self.times(now) or UNSET,
        )
        if plan.masked_sum is None:
            return model

        epsilon_of_sum = sum_epsilon(plan, plan.masked_sum)
        return replace(
            with_masked_sum(model, plan.masked_sum),
            samples=self.samples,
            duration_s=plan.masked_sum.duration_s + model.duration_s,
            epsilon=max(epsilon_of_sum, model.epsilon),
        )
