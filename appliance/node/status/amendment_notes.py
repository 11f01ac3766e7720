"""The notes on an amended study's revisions, and on what they mean for its best model."""

from collections.abc import Iterator

from appliance.common.ids import Version
from appliance.federation.studies.state import StudyState
from appliance.node.status.amendment_views import revision_views
from appliance.node.status.revision_history import find_metric_breaks
from appliance.protocol.model_metadata import Metrics
from appliance.sdk.methods.revisions import summarize_revisions

_MAX_DESCRIBED_REVISIONS = 5


def amendment_notes(state: StudyState) -> Iterator[str]:
    """Yield what the latest revisions have changed, and whether the best model's metrics predate such a change."""
    if not state.progress.amendments.revisions:
        return

    sentences = list(summarize_revisions(revision_views(state)).values())
    if len(sentences) > _MAX_DESCRIBED_REVISIONS:
        yield f"The study has {len(state.revisions)} revisions; the methods of its report list all of them."
    yield from sentences[-_MAX_DESCRIBED_REVISIONS:]

    breaks = find_metric_breaks(state)
    best = state.lineage.tracker.best
    if not breaks:
        return

    version, number = max(breaks.items())
    if best is None:
        yield f"No model has metrics under revision {number}, so none is the best."
    elif best.version < version or (best.version == version and _awaits_evaluation(state, number)):
        yield (
            f"The best model, version {best.version}, was evaluated before revision {number}. "
            "Later pooled metrics are not comparable with its own."
        )


def _awaits_evaluation(state: StudyState, number: int) -> bool:
    """Return whether the study has committed no entry since a revision took effect."""
    entry = state.lineage.last_entry
    return entry is None or entry.round < state.revisions[number - 1].first_round


def find_former_best(state: StudyState) -> dict[Version, Metrics]:
    """Return the former best models. In an amended study, omit the present one, and any that a rollback discarded."""
    lineage = state.lineage
    if not lineage.former_best or not state.progress.amendments.revisions:
        return lineage.former_best

    best = lineage.tracker.best
    ancestors = lineage.contributing_versions(lineage.next_version - 1)
    known_from = min(ancestors)
    former = {}
    for version, metrics in lineage.former_best.items():
        model = lineage.get(version)
        is_best = best is not None and model is not None and model.digest == best.digest
        is_discarded = version > known_from and version not in ancestors
        if not is_best and not is_discarded:
            former[version] = metrics
    return former


def find_restarting_revision(state: StudyState) -> int | None:
    """Return the revision with which model selection last restarted; None if a change of data was the cause."""
    best = state.lineage.tracker.best
    selected = state.lineage.next_version if best is None else best.version
    latest_former = max(find_former_best(state), default=0)

    # The restart lies between the evaluations of the last former best model and of the present one.
    breaks = [item for item in find_metric_breaks(state).items() if latest_former <= item[0] <= selected]
    if not breaks:
        return None

    version, number = max(breaks)
    has_later_change = any(version <= change <= selected for change in state.progress.data.validation_changes)
    return None if has_later_change else number
