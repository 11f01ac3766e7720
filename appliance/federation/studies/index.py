"""Summarizes the studies, so that neither periodic work nor a round visits the finished ones."""

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Generic, TypeVar

from msgspec import UNSET

from appliance.common.ids import Digest, StudyName
from appliance.federation.studies.state import StudyState
from appliance.protocol.settings import Models

_T = TypeVar("_T")


class StudyIndex:
    """The facts that an ordinary round leaves unchanged. They are not part of a snapshot.

    ``Studies`` replaces its index after every request, upgrade, change of the members or thinning, and after a round
    that pauses, amends or ends a study, or belongs to a finished one. So its identity stands for all these changes.

    Attributes:
        positions: each study's position in the order of the starts.
        unfinished: the open and paused studies, in that order.
        finished: the other studies, in that order.
        with_variants: the studies whose variants a site has approved, at present or earlier, in that order.
        with_amendments: the studies that have a pending amendment, in that order.
        bundles: the digests of the archives with the studies' code, and of their scripts' totals.
        finished_bases: the latest model of each finished study, or else its initial model.
        unused_initials: the initial models of the studies that finished before they committed a model.
        finished_model_bytes: the size of the largest initial model of a finished study that has committed a model.
        latest_finished_training: the finished study with a model that committed a round most recently, if any.
    """

    def __init__(self, studies: Mapping[StudyName, StudyState]) -> None:
        self._studies = studies
        self.positions = {name: position for position, name in enumerate(studies)}
        self.unfinished = tuple(name for name, state in studies.items() if state.state != "finished")
        self.finished = tuple(state for state in studies.values() if state.state == "finished")
        self.with_variants = tuple(name for name, state in studies.items() if _has_variant_terms(state))
        self.with_amendments = tuple(name for name, state in studies.items() if state.amendment is not None)
        self.bundles = frozenset(archive for state in studies.values() for archive in _find_archives(state))

        self._begun = [state for state in self.finished if state.lineage.head is not None]
        self.finished_bases = frozenset((state.lineage.head or state.initial).digest for state in self.finished)
        self.unused_initials = frozenset(state.initial.digest for state in self.finished if state.lineage.head is None)
        self.finished_model_bytes = max((state.initial.model_bytes for state in self._begun), default=0)
        self.latest_finished_training = find_latest_training(self.finished)

        self._finished_models = Memo[frozenset[Digest]]()

    @functools.cached_property
    def names_by_start(self) -> dict[str, StudyName]:
        """The name of each study, by its ``start_id``."""
        return {state.start: name for name, state in self._studies.items()}

    @functools.cached_property
    def unfinished_sources(self) -> tuple[StudyName, ...]:
        """The unfinished studies whose rounds may change the origin or the ancestry of a finished study.

        Before protocol 4, a study did not record both, so they are derived from the studies that started earlier.
        """
        derived = [self.positions[state.study.name] for state in self.finished if _has_derived_ancestry(state)]
        last_derived = max(derived, default=0)
        return tuple(name for name in self.unfinished if self.positions[name] < last_derived)

    def finished_models(self, policy: Models) -> frozenset[Digest]:
        """Return the digests of the finished studies' committed models that a node retains."""

        def collect() -> frozenset[Digest]:
            digests: set[Digest] = set()
            for state in self._begun:
                digests |= state.retained_models(policy)
            return frozenset(digests)

        return self._finished_models.get(collect, inputs=(policy,))


def _find_archives(state: StudyState) -> list[Digest]:
    """Return the archives with the code of a study's revisions and of its pending amendment, and its totals."""
    archives = [revision.initial.bundle for revision in state.revisions_and_amendment if revision.initial.bundle]
    if state.initial.sums:
        archives.append(state.initial.sums.digest)
    return archives


def _has_variant_terms(state: StudyState) -> bool:
    return any(terms.variants or terms.variants_used for terms in state.progress.terms.values())


def _has_derived_ancestry(state: StudyState) -> bool:
    if state.study.initial is None:
        return False
    origin = state.progress.origin
    return origin is None or origin.ancestry is UNSET


def find_latest_training(states: Iterable[StudyState]) -> StudyState | None:
    """Return the study with a model that committed a round most recently; None if there is none."""
    latest = None
    latest_round = -1
    for state in states:
        entry = state.lineage.last_entry
        if state.study.kind.has_model and entry is not None and entry.round > latest_round:
            latest = state
            latest_round = entry.round
    return latest


class Memo(Generic[_T]):
    """A value that is computed again only if one of its inputs, such as a ``StudyIndex``, has changed."""

    def __init__(self) -> None:
        self._latest: tuple[tuple[object, ...], _T] | None = None

    def get(self, compute: Callable[[], _T], *, inputs: tuple[object, ...]) -> _T:
        if self._latest is None or self._latest[0] != inputs:
            self._latest = inputs, compute()
        return self._latest[1]
