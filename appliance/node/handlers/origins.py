"""Finds the studies from which a study's initial model descends, for ``WorkOrder.origins``."""

import itertools
from collections.abc import Mapping, Sequence

from appliance.aggregation.lazy_arrays import LazyArray, chunk_slices, read_weights
from appliance.aggregation.serialization import STATE_PREFIX, read_layout
from appliance.common.errors import ApplianceError
from appliance.common.ids import Digest, NodeName, StudyName
from appliance.federation.storage.models import ModelStore
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.study import STUDY_REF_PREFIX, Study
from appliance.protocol.versioning import PROVENANCE_VERSION
from appliance.site.work_orders import UNKNOWN_ORIGIN, start_id


def find_site_origins(studies: Mapping[StudyName, StudyState], state: StudyState, site: NodeName) -> dict[str, bool]:
    """Return the origins of a study. ``studies`` is in the order of their starts."""
    if state.study.initial is None:
        return {}
    if state.progress.origin is None:  # it began before protocol 3, and must keep its validation set
        return {UNKNOWN_ORIGIN: True}
    earlier = [*itertools.takewhile(lambda each: each is not state, studies.values())]
    if (digest := state.progress.origin.study_digest) is not None:
        parents = [each for each in earlier if each.digest == digest]
    else:
        parents = _with_model(earlier, state.initial.source or None)
    return _origins(studies, parents, site)


def find_new_origins(studies: Studies, study: Study, source: Digest | None, site: NodeName) -> dict[str, bool]:
    """Return the origins that a study will have once it has started from the committed model ``source``."""
    if study.initial is None or studies.protocol < PROVENANCE_VERSION or not study.includes(site):
        return {}
    parents = [*studies.by_name.values()]
    if study.initial.startswith(STUDY_REF_PREFIX):
        parents = [each for each in parents if STUDY_REF_PREFIX + each.study.name == study.initial]
    return _origins(studies.by_name, _with_model(parents, source), site)


def _with_model(states: Sequence[StudyState], model: Digest | None) -> list[StudyState]:
    return [each for each in states if any(entry.digest == model for entry in each.lineage.models)]


def _origins(studies: Mapping[StudyName, StudyState], parents: Sequence[StudyState], site: NodeName) -> dict[str, bool]:
    if not parents:
        return {UNKNOWN_ORIGIN: True}
    parent = parents[0]  # later ones have only started from the model
    own = {start_id(parent.digest, parent.started_at): may_have_trained(parent, site)}
    return own | find_site_origins(studies, parent, site)


def may_have_trained(state: StudyState, site: NodeName) -> bool:
    """Return False if the replicated state shows that a site's data has not entered a study's models."""
    study, models = state.study, state.lineage.models
    if study.is_evaluation_only or not study.trains_at(site) or site not in state.approvals or not models:
        return False
    joined = state.progress.joined.get(site, 0)
    is_truncated = models[0].version > 0 and models[0].round > joined
    return is_truncated or any(each.updates and each.round >= joined and site not in each.absent for each in models)


def has_same_weights(models: ModelStore, file: Digest, model: Digest) -> bool:
    """Return whether a stored model has all network tensors of a stored file; False if one can't be read."""
    try:
        ours, theirs = (read_weights(each, read_layout(each)) for each in map(models.open_unverified, (file, model)))
        names = [name for name in ours if not name.startswith(STATE_PREFIX)]
        return bool(names) and all(name in theirs and _are_equal(ours[name], theirs[name]) for name in names)
    except ApplianceError:
        return False


def _are_equal(first: LazyArray, second: LazyArray) -> bool:
    chunks = chunk_slices(len(first))
    return len(first) == len(second) and all(first[each].tobytes() == second[each].tobytes() for each in chunks)
