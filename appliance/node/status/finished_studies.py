"""Caches the views of the finished studies, so that a client that polls does not build them again."""

import hashlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from appliance.common.ids import NodeName, StudyName
from appliance.federation.studies.ancestry import find_ancestry
from appliance.federation.studies.index import Memo
from appliance.federation.studies.snapshot import StudySnapshot
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.node.status.study_views import displayed_origins
from appliance.protocol.messages import SiteOverlap
from appliance.sdk.views.studies import StudyView

BATCH_SIZE = 10
"""The number of views that ``FinishedStudyCache.fill_batch`` builds. Each takes about a millisecond."""

_BuildViews = Callable[[Collection[StudyName]], list[StudyView]]


class FinishedView(msgspec.Struct, frozen=True):
    """A finished study's view, with the Unix time to which its ages refer."""

    view: StudyView
    at: float


@dataclass(frozen=True, eq=False, kw_only=True)
class FinishedStudies:
    """The views of the finished studies. The cache returns the same object until anything in it changes.

    Attributes:
        names: all studies, also the unfinished ones, in the order of their starts.
    """

    names: tuple[StudyName, ...]
    views: Mapping[StudyName, FinishedView]


class ViewInputs(NamedTuple):
    """Everything on which a finished study's view depends, besides the replicated studies and the time.

    Attributes:
        cluster: the facts that concern every study, such as the members.
        problems: each site's reported problems, as mappings by study.
        overlaps: each site's reports on overlapping validation sets.
        records: this site's records, as mappings by ``start_id``, or by the study's digest or name. Their owners
            replace them, and never change them.
    """

    cluster: object
    problems: Mapping[NodeName, Sequence[Mapping[StudyName, object]]]
    overlaps: Mapping[NodeName, Sequence[SiteOverlap]]
    records: Sequence[Mapping[str, object]]

    def select(self, state: StudyState) -> object:
        """Return the part that concerns one study."""
        name = state.study.name
        problems = {}
        for site, reports in self.problems.items():
            problems[site] = [by_study.get(name) for by_study in reports]

        overlaps: set[tuple[NodeName, SiteOverlap]] = set()
        for site, site_overlaps in self.overlaps.items():
            overlaps.update((site, overlap) for overlap in site_overlaps if overlap.study == name)

        start = state.start
        records = [by_study.get(key) for by_study in self.records for key in (start, state.digest, name)]
        return self.cluster, problems, overlaps, records


class _Entry(NamedTuple):
    """A cached view with its key from ``_build_keys``, and the ``ViewInputs.cluster`` in that key."""

    key: object
    cluster: object
    view: FinishedView


class FinishedStudyCache:
    """Builds a finished study's view again only if its state, its origin or its ``ViewInputs`` have changed."""

    def __init__(self) -> None:
        self._memo = Memo[FinishedStudies]()
        self._latest = FinishedStudies(names=(), views={})
        self._entries: dict[StudyName, _Entry] = {}
        self._filled_for: object = None

    def fill_batch(self, studies: Studies, inputs: ViewInputs, build: _BuildViews, at: float) -> bool:
        """Build some views that are missing, or older than a change of the cluster. Return whether more remain."""
        index = studies.index
        if self._filled_for == (index, inputs.cluster):
            return False

        missing = []
        for state in index.finished:
            entry = self._entries.get(state.study.name)
            if entry is None or entry.cluster != inputs.cluster:
                missing.append(state)

        if missing:
            self._build_entries(_build_keys(studies, missing[:BATCH_SIZE], inputs), inputs, build, at)
        if len(missing) > BATCH_SIZE:
            return True
        self._filled_for = index, inputs.cluster
        return False

    def get(self, studies: Studies, inputs: ViewInputs, build: _BuildViews, at: float) -> FinishedStudies:
        """Return the current views. ``build`` returns the views of the named studies at the Unix time ``at``."""
        index = studies.index
        source_entries = [studies.by_name[name].lineage.last_entry for name in index.unfinished_sources]
        return self._memo.get(lambda: self._update(studies, inputs, build, at), inputs=(index, source_entries, inputs))

    def _update(self, studies: Studies, inputs: ViewInputs, build: _BuildViews, at: float) -> FinishedStudies:
        keys = _build_keys(studies, studies.index.finished, inputs)
        self._entries = {name: entry for name, entry in self._entries.items() if entry.key == keys.get(name)}
        missing = {name: key for name, key in keys.items() if name not in self._entries}
        if missing:
            self._build_entries(missing, inputs, build, at)

        names = tuple(studies.by_name)
        views = {name: self._entries[name].view for name in keys}
        previous = self._latest.views
        has_same_views = len(views) == len(previous) and all(view is previous.get(name) for name, view in views.items())
        if names != self._latest.names or not has_same_views:
            self._latest = FinishedStudies(names=names, views=views)
        return self._latest

    def _build_entries(
        self, keys: Mapping[StudyName, object], inputs: ViewInputs, build: _BuildViews, at: float
    ) -> None:
        for view in build(keys):
            finished = FinishedView(view=view, at=at)
            self._entries[view.name] = _Entry(key=keys[view.name], cluster=inputs.cluster, view=finished)


def _build_keys(studies: Studies, states: Sequence[StudyState], inputs: ViewInputs) -> dict[StudyName, object]:
    """Return, for each of these finished studies, a value that changes whenever its view does."""
    finished = {state.study.name: state for state in states}
    origins = displayed_origins(studies, finished)

    keys: dict[StudyName, object] = {}
    for name, state in finished.items():
        # A snapshot has all of a study's state, so no new field can be forgotten here.
        snapshot = msgspec.msgpack.encode(StudySnapshot.from_state(state))
        digest = hashlib.sha256(snapshot).digest()
        ancestry = find_ancestry(studies.by_name, state)
        keys[name] = digest, origins[name], ancestry, _has_source(studies, state), inputs.select(state)
    return keys


def _has_source(studies: Studies, state: StudyState) -> bool:
    """Return whether the study of the initial model still exists. The cached details describe that study."""
    origin = state.progress.origin
    source = None if origin is None else studies.by_name.get(origin.study or "")
    return origin is not None and source is not None and source.study.first_digest == origin.study_digest


def with_current_ages(view: StudyView, state: StudyState, at: float) -> StudyView:
    """Return a cached view with the ages of the study and of its model at the Unix time ``at``."""
    model = view.model
    head = state.lineage.head
    if model is not None and head is not None:
        model = replace(model, committed_s=max(0.0, at - head.committed_at))
    return replace(view, age_s=max(0.0, at - state.started_at), model=model)
