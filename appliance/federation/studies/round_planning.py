"""Derives the ``RoundPlan`` of a study's next round from the replicated state."""

from collections.abc import Iterable

from appliance.common.ids import NodeName, Round
from appliance.federation.studies.repeated_sums import SumHistory
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.sum_subjects import find_comparisons
from appliance.protocol.model_metadata import FINAL_EVALUATION, MaskedSum


def plan_round(state: StudyState, round_: Round, committed_sum: MaskedSum | None, history: SumHistory) -> RoundPlan:
    """Return the plan for a study's next round.

    Args:
        committed_sum: the sum that is yet to be unmasked, which may belong to another study.
    """
    head = state.lineage.head
    producer = state.started_by if head is None else head.leader
    kind = state.next_round_kind

    known_metrics = None
    if head is not None and kind == FINAL_EVALUATION:
        known_metrics = state.lineage.tracker.get_metrics(head.digest)

    first_cohort = None
    if state.study.kind.needs_all_sites:
        first_cohort = state.fixed_sites or None
    elif head is not None:
        first_cohort = state.cohorts.get(head.digest)
        if first_cohort is None and state.is_computing_last_layer and state.trained_rounds == 1:
            # The first round has counted how much of the covariance these sites together may reveal.
            first_cohort = state.cohorts.get(head.base or "")

    # Any change of the plan reopens the round, so it omits the refusals that do not affect it.
    relevant_sites: Iterable[NodeName] = first_cohort or ()
    if state.study.is_evaluation_only:
        relevant_sites = state.approvals
    refused = frozenset(site for site in relevant_sites if state.approvals.get(site) is False)
    if state.study.kind.has_model:  # an amendment may have removed a site
        refused = refused.union(site for site in first_cohort or () if not state.study.includes(site))

    masked_sum = None
    if committed_sum is not None and committed_sum.study == state.study.name:
        masked_sum = committed_sum

    vote = None if masked_sum is None else state.vote(masked_sum)

    comparisons = find_comparisons(history, state, first_cohort) if masked_sum is None else ()
    allowing_repeat: frozenset[NodeName] = frozenset()
    if comparisons:
        allowing_repeat = frozenset(site for site, terms in state.progress.terms.items() if terms.allows_repeat)

    return RoundPlan(
        study=state.study,
        initial=state.initial,
        head=head,
        round=round_,
        kind=kind,
        producer=producer,
        masked_sum=masked_sum,
        refused=refused,
        known_metrics=known_metrics,
        first_cohort=first_cohort,
        vote=vote,
        recent_reports=state.progress.sites.recent,
        untrained_versions=state.untrained_versions,
        initial_sites=state.initial_sites,
        has_outdated_metrics=state.lineage.tracker.is_outdated,
        data_changed_at=state.progress.data.changed_at,
        is_variant=state.is_variant,
        comparisons=comparisons,
        allowing_repeat=allowing_repeat,
    )
