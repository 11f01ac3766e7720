"""Builds a site's work order for a round from the replicated state, for a node, ``check`` and ``simulate`` alike."""

from msgspec import UNSET

from appliance.common.ids import Digest, NodeName, Round, Version
from appliance.federation.studies.ancestry import may_have_trained
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.node.handlers.amendment_rollbacks import find_amendment_starts
from appliance.node.handlers.origins import find_site_origins, keeps_cohort
from appliance.protocol.model_metadata import FINAL_EVALUATION, TRAINING_ROUND, RoundKind
from appliance.site.work_orders import WorkOrder


def build_work_order(
    studies: Studies,
    state: StudyState,
    site: NodeName,
    *,
    kind: RoundKind,
    round_: Round,
    base: Digest,
    min_updates: int,
) -> WorkOrder:
    """Return a site's order for a round. In a training round, a site that only validates gets an evaluation."""
    initial = state.initial
    trains = state.study.trains_at(site)
    original = state.terms_of(site).variant_of

    order_kind = kind
    study_round = 0
    schedule_round = 0
    if kind == TRAINING_ROUND:
        study_round = state.trained_rounds + 1
        schedule_round = study_round
        if not trains:
            order_kind = FINAL_EVALUATION

    return WorkOrder(
        kind=order_kind,
        round=round_,
        base=base,
        study=state.study,
        task=initial.task,
        classes=initial.classes,
        columns=initial.columns,
        has_column_counts=initial.has_column_counts,
        metrics=initial.metrics,
        is_multi_label=initial.is_multi_label,
        study_round=study_round,
        schedule_round=schedule_round,
        is_validation_only=not trains,
        started_at=state.started_at,
        min_updates=min_updates,
        origins=find_site_origins(studies.by_name, state, site),
        keeps_cohort=keeps_cohort(studies.by_name, state) or UNSET,
        amendments=find_amendment_starts(state) or UNSET,
        has_trained=may_have_trained(state, site, ignored=_find_row_counts(state)),
        variant_of=UNSET if original is None else original.digest,
    )


def _find_row_counts(state: StudyState) -> set[Version]:
    """Return the results of the statistics rounds that have only counted rows, so that no site has trained in them."""
    if state.initial.columns:
        return set()

    untrained = {version for version, round_ in state.study_rounds() if round_ is None}
    rollbacks = {model.version for model in state.lineage.models if model.rolled_back_to is not None}
    return untrained - rollbacks
