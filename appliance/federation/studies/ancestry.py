"""Finds the studies from which a model descends, and the sites that took part in them.

From protocol 4, the results enter the replicated state when a study starts, so other rules need a new protocol.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import pairwise, takewhile

from msgspec import UNSET
from msgspec.structs import replace

from appliance.common.ids import Digest, NodeName, StudyName, Version
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.state import Ancestor, Ancestry, StudyState
from appliance.protocol.model_metadata import GlobalModel

MAX_ANCESTORS = 500
"""Bounds the replicated state, in which ancestors outlast their studies. Older ancestors count as unknown."""

UNKNOWN_ANCESTRY = Ancestry(is_complete=False)


def record_ancestry(studies: Mapping[StudyName, StudyState], state: StudyState) -> None:
    """Record a starting study's ancestry, so that no later change or deletion of an ancestor alters its results."""
    origin = state.progress.origin
    if origin is None or state.study.initial is None:
        return

    origin = replace(origin, ancestry=find_ancestry(studies, state))
    state.progress = replace(state.progress, origin=origin)


def find_ancestry(studies: Mapping[StudyName, StudyState], state: StudyState) -> Ancestry:
    """Return the recorded ancestry of a study's initial model, or else derive it from ``studies``.

    ``studies`` is in the order of their starts.
    """
    if state.study.initial is None:
        return Ancestry()

    origin = state.progress.origin
    if origin is None:  # it began before protocol 3, and must keep its validation set
        return UNKNOWN_ANCESTRY
    if origin.ancestry is not UNSET:
        return origin.ancestry

    earlier = takewhile(lambda other: other is not state, studies.values())
    if origin.study_digest is None:
        return find_model_ancestry(studies, earlier, state.initial.source or None)

    parent = next((other for other in earlier if other.study.first_digest == origin.study_digest), None)
    return _ancestry_from(studies, parent)


def find_model_ancestry(
    studies: Mapping[StudyName, StudyState], candidates: Iterable[StudyState], model: Digest | None
) -> Ancestry:
    """Return the ancestry of a model, which begins with the first candidate that has it. Later ones started from it."""
    for state in candidates:
        if any(entry.digest == model for entry in state.lineage.models):
            return _ancestry_from(studies, state)
    return UNKNOWN_ANCESTRY


def _ancestry_from(studies: Mapping[StudyName, StudyState], parent: StudyState | None) -> Ancestry:
    if parent is None:
        return UNKNOWN_ANCESTRY

    older = find_ancestry(studies, parent)
    ancestors = (as_ancestor(parent), *older.studies)
    if len(ancestors) > MAX_ANCESTORS:
        return Ancestry(studies=ancestors[:MAX_ANCESTORS], is_complete=False)
    return Ancestry(studies=ancestors, is_complete=older.is_complete)


def as_ancestor(state: StudyState) -> Ancestor:
    """Return a study with the sites that have taken part in it so far."""
    sites = sorted(_deciding_sites(state))
    return Ancestor(
        digest=state.study.first_digest,
        started_at=state.started_at,
        trained_sites=tuple(site for site in sites if may_have_trained(state, site)),
        selecting_sites=tuple(site for site in sites if may_have_selected(state, site)),
    )


def may_have_trained(state: StudyState, site: NodeName, *, ignored: Container[Version] = ()) -> bool:
    """Return False if the replicated state shows that a site's data has entered no version but the ``ignored`` ones."""
    studies = [revision.study for revision in state.revisions]
    if state.study.is_evaluation_only or not any(each.includes(site) and each.trains_at(site) for each in studies):
        return False
    return _may_have_contributed(state, site, state.lineage.models, ignored)


def may_have_selected(state: StudyState, site: NodeName) -> bool:
    """Return False if the replicated state shows that a site's validation rows have not selected a study's model."""
    study = state.study
    if study.is_evaluation_only:
        return False

    lineage = state.lineage
    if study.privacy.shares_site_metrics and not study.trains_at(site):
        # The site has no vote. Its rows count only if the pooled metrics decided on a trained model.
        evaluations = (entry for entry in lineage.entries if site not in entry.absent)
        if not any(_compares_pooled_metrics(entry, lineage) for entry in evaluations):
            return False
    return _may_have_contributed(state, site, lineage.entries)


def _deciding_sites(state: StudyState) -> set[NodeName]:
    """Return the sites that have approved or refused any revision of a study."""
    return set(state.approvals).union(*(revision.approvals for revision in state.revisions))


def _compares_pooled_metrics(entry: GlobalModel, lineage: Lineage) -> bool:
    """Return whether an entry evaluates a trained model without the sites' vote."""
    repeats_known_metrics = entry.is_tally and not entry.updates
    if entry.judged is None or repeats_known_metrics:
        return False
    return entry.is_better is UNSET and lineage.is_trained(entry.base or "")


def _may_have_contributed(
    state: StudyState, site: NodeName, entries: Sequence[GlobalModel], ignored: Container[Version] = ()
) -> bool:
    """Return False if a site was in no round of these entries, and can have been in no round that was dropped."""
    progress = state.progress
    is_included = any(revision.study.includes(site) for revision in state.revisions)
    if site not in _deciding_sites(state) or not is_included or not entries:
        return False
    if progress.members and site not in progress.members and site not in progress.joined:
        return False  # it was admitted later, and has never approved

    joined_round = progress.joined.get(site, 0)
    included = (entry for entry in entries if state.study_in(entry.round).includes(site))
    since_joining = (entry for entry in included if entry.round >= joined_round and entry.version not in ignored)
    if any(entry.updates and site not in entry.absent for entry in since_joining):
        return True

    after_gaps = [entry for previous, entry in pairwise(entries) if entry.version > previous.version + 1]
    if entries[0].version > 0:
        after_gaps.append(entries[0])
    return any(entry.round > joined_round for entry in after_gaps)
