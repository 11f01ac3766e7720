"""The plan for a study's next round."""

from dataclasses import dataclass

from appliance.common.ids import Digest, NodeName, Round
from appliance.common.model_metadata import GlobalModel, MaskedSum, Metrics, RoundKind
from appliance.common.study import InitialModel, Study


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """The description of a study's next round: the model that it starts from, and the work to be done.

    Each node can derive it from the replicated state (``Studies.build_plan``). The aggregator runs the round from it,
    and the validator checks the leader's entries against it.

    Attributes:
        study: the settings of the study (the federated training job).
        initial: the model that the study begins with. It is committed first, in a round of its own without training.
        head: the study's newest global model; None until the initial model is committed.
        round: the round's number. Rounds are numbered across all studies.
        kind: the work that sites do. ``train``: evaluate the base model, then train it. ``describe``: report statistics
            of their data, before the first training. ``judge``: only evaluate the study's last model.
        producer: the node to ask first for the base model if it is missing: the leader that committed ``head``, or the
            site that started the study.
        masked_sum: with secure aggregation, the round's sum of masked updates once it is committed. The round then only
            has to unmask it. None otherwise.
        refused: for a study that only evaluates a model, the sites that declined to take part. The round waits for all
            other sites. Empty for any other study.
        known_metrics: for the final evaluation, the last model's metrics if they are already known, as after a rollback
            to an evaluated model. The sites then need not evaluate it again. None otherwise.
        required_cohort: with secure aggregation, the sites whose updates were summed in an earlier round that also
            started from ``head``. This round must sum the same sites, or the difference of the two sums could reveal a
            site's update. None if there is no such restriction.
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
        """The digest of the base model, which the round starts from: ``head``, or else the initial model."""
        return self.initial.digest if self.head is None else self.head.digest

    @property
    def required_models(self) -> tuple[Digest, ...]:
        """The digests of the base model and of any masked sum, which the leader needs on disk to proceed."""
        return (self.base,) if self.masked_sum is None else (self.base, self.masked_sum.digest)

    @property
    def uses_secagg(self) -> bool:
        """Whether the study uses secure aggregation."""
        return self.study.privacy.exchange == "sum"
