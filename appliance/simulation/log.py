"""Commits the rounds of a simulated study to the replicated state machine, as a cluster's leader would.

The state machine then decides, as in a cluster, on the best model, on rollbacks, and when the study pauses or ends.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Digest, NodeName, compute_digest
from appliance.federation.rounds import rollbacks
from appliance.federation.studies.best_model import EvaluatedModel
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state import Origin, Progress, StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.node.handlers.round_orders import build_work_order
from appliance.protocol.guarantee import UNTRAINED
from appliance.protocol.model_metadata import TRAINING_ROUND, GlobalModel, MaskedSum, Metrics, RoundKind, SiteReport
from appliance.protocol.settings import Models
from appliance.protocol.study import InitialModel, RecordedSums, Study
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.site.work_orders import WorkOrder

_COHORT_ID = bytes(32)


class SimulatedLog:
    """The log of one study.

    Attributes:
        state: the study's replicated state.
    """

    def __init__(self, study: Study, initial: InitialModel, model: bytes, sites: Sequence[NodeName]) -> None:
        """Start the study, and commit its initial model."""
        self._sites = tuple(sorted(sites))
        self._absent: dict[NodeName, Absence] = {}
        self._models = {initial.digest: model}
        self._studies = Studies()
        self._studies.protocol = PROTOCOL_VERSION

        if study.task.sums:  # the sites have their totals, so this study does not sum
            initial = replace(initial, sums=RecordedSums(digest=initial.digest, sites=self._sites, count=0))
        self.state = StudyState(
            study=study,
            initial=initial,
            started_by=self._sites[0],
            started_at=0.0,
            progress=Progress(origin=Origin(UNTRAINED)),
        )
        self.state.approvals = dict.fromkeys(sites, True)
        self._studies.by_name[study.name] = self.state

        self._commit(self._unchanged_model_entry(self.plan))

    @property
    def plan(self) -> RoundPlan:
        """The plan for the next round."""
        return self._studies.build_plan(self.state)

    @property
    def head(self) -> bytes:
        """The newest model."""
        return self._models[self.plan.base]

    @property
    def best(self) -> bytes:
        """The best model; the newest model if there is no best model, or if it is no longer retained."""
        best = self.state.lineage.tracker.best
        if best is None:
            return self.head
        return self._models.get(best.digest, self.head)

    @property
    def updates_needed(self) -> int:
        """The quorum. Unlike a cluster, a simulation also runs with fewer sites."""
        trainers = self.state.study.training_sites(self._sites)
        return min(len(trainers), self.plan.updates_needed(self._sites))

    @property
    def eligible_sites(self) -> tuple[NodeName, ...]:
        """The sites whose updates the next round may use. After a rollback, a sum needs the same sites again."""
        return self.plan.required_cohort(self._sites) or self._sites

    @property
    def present_sites(self) -> tuple[NodeName, ...]:
        """The sites of the round that is being committed."""
        return tuple(site for site in self._sites if site not in self._absent)

    def can_close_without(self, absent: Collection[NodeName]) -> bool:
        """Return whether the next round can do without these sites."""
        if self.plan.required_cohort(self._sites) is not None:
            return set(absent).isdisjoint(self.eligible_sites)
        trainers = self.state.study.training_sites(set(self._sites).difference(absent))
        return len(trainers) >= self.updates_needed

    def set_absent(self, stepless: Collection[NodeName]) -> None:
        """Record which sites the next round lacks: those without a step, and those that are not eligible."""
        eligible = self.eligible_sites
        self._absent = {site: "repeated" for site in self._sites if site not in eligible}
        for site in stepless:
            self._absent[site] = "no-step"

    def work_order(self, site: NodeName, kind: RoundKind, base: Digest) -> WorkOrder:
        """Return the order that a site's node would give in the next round."""
        round_ = self._studies.next_round
        return build_work_order(
            self._studies, self.state, site, kind=kind, round_=round_, base=base, min_updates=self.updates_needed
        )

    def commit_sum(self, reports: dict[NodeName, SiteReport]) -> None:
        """Commit the round's masked sum, which carries the sites' reports."""
        plan = self.plan
        masked_sum = MaskedSum(
            study=plan.study.name,
            round=plan.round,
            term=1,
            leader=self._sites[0],
            base=plan.base,
            roster=_COHORT_ID,
            digest=plan.base,
            members=self.present_sites,
            absent=self._absent,
            holders=self._sites,
            voters=len(self._sites),
            reports=reports,
        )
        self._studies.apply_masked_sum(masked_sum)

    def commit_result(self, model: bytes | None, metrics: Metrics | None) -> str:
        """Commit the round's model, or a rollback if the base model's metrics call for one.

        Args:
            model: None if the round only evaluates.
            metrics: the metrics of the round's base model, if it has any.

        Returns:
            The reason for the rollback, or "" if there is none.
        """
        plan = self.plan
        entry = replace(self._unchanged_model_entry(plan), judged=metrics, is_better=plan.is_better(metrics))

        if metrics is not None and plan.kind == TRAINING_ROUND:
            head = EvaluatedModel(
                version=entry.version - 1,
                digest=plan.base,
                metrics=metrics,
                absent=frozenset(self._absent),
                members=len(self._sites),
            )
            if target := rollbacks.for_metrics(self._studies, plan, self._models, head):
                best = target.model
                self._commit(replace(entry, digest=best.digest, rolled_back_to=best.version, because=target.reason))
                return target.reason

        if model is not None:
            entry = replace(entry, digest=compute_digest(model))
            self._models[entry.digest] = model
        cohort_id = _COHORT_ID if plan.uses_secagg else b""
        self._commit(replace(entry, updates=len(self.present_sites), absent=self._absent, roster=cohort_id))
        return ""

    def commit_invalid_sum(self, reason: str) -> None:
        """End the round with its base model."""
        entry = self._unchanged_model_entry(self.plan)
        is_final_evaluation = entry.is_tally
        if not is_final_evaluation:
            entry = replace(entry, rolled_back_to=entry.version - 1, because=reason)
        self._commit(entry)

    def _unchanged_model_entry(self, plan: RoundPlan) -> GlobalModel:
        """Return the round's entry, as if it repeated its base model."""
        entry = plan.model_entry(term=1, leader=self._sites[0], members=len(self._sites))
        return replace(entry, study_digest=self.state.digest)

    def _commit(self, entry: GlobalModel) -> None:
        is_applied = self._studies.apply_model(entry)
        assert is_applied  # noqa: S101 - the entry follows from the plan
        retained = self.state.lineage.retained_models(Models())
        self._models = {digest: model for digest, model in self._models.items() if digest in retained}
