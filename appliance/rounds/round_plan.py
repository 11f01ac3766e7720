"""The plan for a study's next round."""

from dataclasses import dataclass

from appliance.common.ids import Digest, NodeName, Round
from appliance.common.model_metadata import GlobalModel, MaskedSum, Metrics, RoundKind
from appliance.common.study import InitialModel, Study


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """The aggregator's input for a round, derived from the replicated state after each commit.

    Attributes:
        initial: the study's initial model. Its commit uses up a round number.
        head: the study's newest model; None until the initial model is committed.
        round: the number of the next round.
        kind: the kind of round. ``judge`` is the final evaluation of the study's last model.
        producer: the node that produced the head or the initial model, and should therefore have it.
        refused: the sites that refused an evaluation-only study. Its round waits for all others.
        masked_sum: the round's committed sum, which is yet to be unmasked; None if updates are yet to be collected.
        known_metrics: the last model's metrics, if it was evaluated before a rollback to it. It is not evaluated again.
        required_cohort: the sites of an earlier masked sum on this head. Another sum on it must have the same sites.
            None if there was no such sum.
    """

    study: Study
    initial: InitialModel
    head: GlobalModel | None
    round: Round
    kind: RoundKind = "train"
    producer: NodeName = ""
    masked_sum: MaskedSum | None = None
    refused: frozenset[NodeName] = frozenset()
    known_metrics: Metrics | None = None
    required_cohort: tuple[NodeName, ...] | None = None

    @property
    def base(self) -> Digest:
        """The digest of the next round's base model."""
        return self.initial.digest if self.head is None else self.head.digest

    @property
    def required_models(self) -> tuple[Digest, ...]:
        """The digests of the base model and of any masked sum, which the leader needs on disk to proceed."""
        return (self.base,) if self.masked_sum is None else (self.base, self.masked_sum.digest)

    @property
    def uses_secagg(self) -> bool:
        """Whether the study uses secure aggregation."""
        return self.study.privacy.exchange == "sum"
