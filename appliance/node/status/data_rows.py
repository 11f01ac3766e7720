"""Says which rows the sites of an evaluation have used, and which sites are external to its model."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName, StudyName, start_id
from appliance.federation.studies.ancestry import as_ancestor, find_ancestry
from appliance.federation.studies.state import Ancestry, StudyState
from appliance.protocol.study import STUDY_REF_PREFIX
from appliance.sdk.views.data import DataView
from appliance.site.work_orders import UNKNOWN_ORIGIN

_SPLIT_NOTE = "Only a part of the rows was used: each site's validation split."
_SPLIT_REMEDY = ' With rounds.rows = "unseen", sites use all rows that did not train the model.'
_ROUNDED_NOTE = (
    "Only a part of the rows was used: sites left out the rows that may have trained the model, and rounded their "
    "number down to hide it."
)
_ANONYMOUS_NOTE = (
    "Only a part of the rows may have been used: sites left out the rows that may have trained the model, and do not "
    "share how many."
)


def evaluated_rows(state: StudyState) -> dict[NodeName, int]:
    """Return how many rows each site has evaluated; empty unless a study without training shares exact counts."""
    study = state.study
    if not study.is_evaluation_only or study.privacy.epsilon is not None:
        return {}

    reports = state.progress.sites.reports.get(0, {})
    return {site: report.metrics.samples for site, report in reports.items() if report.metrics is not None}


def row_notes(state: StudyState) -> Iterator[str]:
    """Yield which rows the result of a study without training describes, as far as its counts don't show that."""
    study = state.study
    evaluation = state.lineage.last_entry
    if not study.is_evaluation_only or evaluation is None or not evaluation.is_tally:
        return

    if not study.rounds.uses_unseen_rows:
        has_remedy = study.privacy.epsilon is None and study.task.is_built_in
        yield _SPLIT_NOTE + _SPLIT_REMEDY if has_remedy else _SPLIT_NOTE
        return

    if study.privacy.hides_row_counts:
        yield _ROUNDED_NOTE
    elif not study.privacy.shares_site_metrics:
        yield _ANONYMOUS_NOTE

    history = state.progress.data
    present = [site for site in sorted(state.approvals) if _has_evaluated(state, site)]
    if sites := [site for site in present if history.state_of(site).rows == "split"]:
        yield (
            f"At {format_names(sites)}, only the validation split was used, because other rows are not known to be "
            "unseen. The site's own status says why."
        )
    if sites := [site for site in present if not history.state_of(site).rows]:
        yield f"At {format_names(sites)}, it is unknown which rows were used: the trainer did not report that."


def _has_evaluated(state: StudyState, site: NodeName) -> bool:
    evaluation = state.lineage.last_entry
    if evaluation is None or not evaluation.updates or site in evaluation.absent:
        return False
    return state.approvals[site] and state.study.includes(site)


def with_ancestors(data: DataView, state: StudyState, studies: Mapping[StudyName, StudyState]) -> DataView:
    """Add the sites that took part in the studies from which the initial model descends."""
    ancestry = find_ancestry(studies, state)
    trained = sorted({site for ancestor in ancestry.studies for site in ancestor.trained_sites})
    selecting = sorted({site for ancestor in ancestry.studies for site in ancestor.selecting_sites})
    data = replace(data, known_trained_sites=trained, known_selecting_sites=selecting)

    if not ancestry.is_complete:
        first = _find_first_study(state, ancestry, studies)
        return replace(data, begins_with_file=first is not None and _begins_with_file(first))
    if ancestry.studies:
        return replace(data, trained_sites=trained, selecting_sites=selecting)
    return data


def _find_first_study(
    state: StudyState, ancestry: Ancestry, studies: Mapping[StudyName, StudyState]
) -> StudyState | None:
    """Return the oldest study on record in a study's chain; None if it was deleted."""
    if not ancestry.studies:
        return state

    oldest = ancestry.studies[-1]
    for other in studies.values():
        if other.started_at == oldest.started_at and other.study.first_digest == oldest.digest:
            return other
    return None


def _begins_with_file(state: StudyState) -> bool:
    initial = state.study.initial
    if initial is None or initial.startswith(STUDY_REF_PREFIX):
        return False

    records_exports = state.progress.origin is not None  # from protocol 3
    return records_exports and not state.revisions[0].initial.source


def training_sites_by_start(state: StudyState, ancestry: Ancestry) -> dict[str, list[NodeName]]:
    """Return the value of ``StudyDetails.origins``."""
    origins = {}
    for origin in (as_ancestor(state), *ancestry.studies):
        origins[start_id(origin.digest, origin.started_at)] = list(origin.trained_sites)

    if not ancestry.is_complete:
        origins[UNKNOWN_ORIGIN] = []
    return origins
