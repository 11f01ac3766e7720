"""The rollback with which protocol 1 continues a study without a site."""

from collections.abc import Collection

from appliance.common.absence_reasons import format_names
from appliance.common.ids import Digest, NodeName
from appliance.federation.rounds.aggregator_state import RollbackTarget
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import FINAL_EVALUATION

_MAX_REASON_LENGTH = 300


def rollback_for_missing_sites(
    studies: Studies, plan: RoundPlan | None, stored: Collection[Digest], available: Collection[NodeName]
) -> RollbackTarget | None:
    """Return a rollback target if missing sites keep secure aggregation from continuing with the latest model.

    Every sum on one base model must have the same sites: two sums, with and without a site, would reveal its
    update. The target is the newest stored model whose earlier cohort, if it had one, is fully available.
    Only protocol 1 rolls back by itself, because doing so can undo an operator's rollback.
    """
    if plan is None or plan.head is None:
        return None
    if plan.kind == FINAL_EVALUATION or plan.has_protocol_2_rules:
        return None

    available_sites = set(available)
    required_sites = set(plan.first_cohort or ())
    missing = required_sites - available_sites
    if not missing:
        return None

    state = studies.by_name[plan.study.name]
    for model in reversed(state.lineage.models):
        is_candidate = model.digest in stored and model.digest != plan.base
        earlier_cohort = state.cohorts.get(model.digest, ())
        if is_candidate and available_sites.issuperset(earlier_cohort):
            reason = f"on version {plan.head.version}, nobody can train again without {format_names(missing)}"
            return RollbackTarget(model=model, reason=reason[:_MAX_REASON_LENGTH])
    return None
