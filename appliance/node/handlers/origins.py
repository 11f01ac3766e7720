"""Finds the studies from which a study's initial model descends, for ``WorkOrder.origins``."""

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
    """Return the ``start_id`` of each study from which a study descends, with whether the site may have trained in it.

    ``studies`` is in the order of their starts. ``UNKNOWN_ORIGIN`` stands for the studies that this node does not know.
    """
    if state.study.initial is None:
        return {}
    if state.progress.origin is None:  # it began before protocol 3, and must keep its validation set
        return _unknown_origins()

    earlier = []
    for other in studies.values():
        if other is state:
            break
        earlier.append(other)

    parent_digest = state.progress.origin.study_digest
    if parent_digest is not None:
        parents = [other for other in earlier if other.digest == parent_digest]
    else:
        parents = _studies_with_model(earlier, state.initial.source or None)
    return _origins_from_parents(studies, parents, site)


def find_new_origins(studies: Studies, study: Study, source: Digest | None, site: NodeName) -> dict[str, bool]:
    """Return the origins that a study will have once it has started from the committed model ``source``."""
    if study.initial is None or studies.protocol < PROVENANCE_VERSION:
        return {}
    if not study.includes(site):
        return {}

    candidates = list(studies.by_name.values())
    if study.initial.startswith(STUDY_REF_PREFIX):
        parent_name = study.initial.removeprefix(STUDY_REF_PREFIX)
        candidates = [state for state in candidates if state.study.name == parent_name]
    parents = _studies_with_model(candidates, source)
    return _origins_from_parents(studies.by_name, parents, site)


def _unknown_origins() -> dict[str, bool]:
    """Return the origins of a model whose history is unknown, and which the site therefore may have trained."""
    return {UNKNOWN_ORIGIN: True}


def _studies_with_model(states: Sequence[StudyState], model: Digest | None) -> list[StudyState]:
    """Return the studies whose lineage has the model."""
    matches = []
    for state in states:
        if any(entry.digest == model for entry in state.lineage.models):
            matches.append(state)
    return matches


def _origins_from_parents(
    studies: Mapping[StudyName, StudyState], parents: Sequence[StudyState], site: NodeName
) -> dict[str, bool]:
    """Return the origins that consist of the earliest of ``parents`` and that study's own origins."""
    if not parents:
        return _unknown_origins()

    parent = parents[0]  # later studies have only started from the model
    parent_id = start_id(parent.digest, parent.started_at)
    origins = {parent_id: may_have_trained(parent, site)}
    return origins | find_site_origins(studies, parent, site)


def may_have_trained(state: StudyState, site: NodeName) -> bool:
    """Return False if the replicated state shows that a site's data has not entered a study's models."""
    study = state.study
    models = state.lineage.models
    if study.is_evaluation_only or not study.trains_at(site):
        return False
    if site not in state.approvals or not models:
        return False

    joined_round = state.progress.joined.get(site, 0)
    oldest = models[0]
    has_dropped_rounds = oldest.version > 0 and oldest.round > joined_round
    if has_dropped_rounds:
        return True

    since_joining = (model for model in models if model.round >= joined_round)
    return any(model.updates and site not in model.absent for model in since_joining)


def has_same_weights(models: ModelStore, file: Digest, model: Digest) -> bool:
    """Return whether a stored model has all network tensors of a stored file; False if either can't be read."""
    try:
        file_tensors = _read_tensors(models, file)
        model_tensors = _read_tensors(models, model)
        names = [name for name in file_tensors if not name.startswith(STATE_PREFIX)]
        if not names:
            return False
        return all(name in model_tensors and _are_equal(file_tensors[name], model_tensors[name]) for name in names)
    except ApplianceError:
        return False


def _read_tensors(models: ModelStore, digest: Digest) -> Mapping[str, LazyArray]:
    content = models.open_unverified(digest)
    return read_weights(content, read_layout(content))


def _are_equal(first: LazyArray, second: LazyArray) -> bool:
    if len(first) != len(second):
        return False
    chunks = chunk_slices(len(first))
    return all(first[chunk].tobytes() == second[chunk].tobytes() for chunk in chunks)
