"""The settings under which a script's calls of ``federated_sum`` run, before its study has an initial model."""

import functools
from collections.abc import Collection

from msgspec import UNSET

from appliance.common.ids import Digest, NodeName
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Study
from appliance.protocol.study_kind import ANALYSIS, StudyKind


class SummingStudy(Study, frozen=True, kw_only=True):
    """An analysis with the name, the task and the digest of a study that trains, so that one approval covers both.

    Each node derives it from ``original``. It is never stored or sent.
    """

    original: Study

    @classmethod
    def derive(cls, study: Study, members: Collection[NodeName]) -> "SummingStudy":
        """Return the analysis of a study's training sites. ``members`` matter only if the study names no sites."""
        sites = study.privacy.sites
        if study.validation_sites:  # their rows must not affect the model
            sites = tuple(sorted(study.training_sites(sites or members)))

        privacy = Privacy(
            exchange="sum",
            trusted_sites=study.privacy.trusted_sites,
            colluding=study.privacy.colluding,
            sites=sites or UNSET,
        )
        rounds = Rounds(
            deadline_s=study.rounds.deadline_s,
            grace_s=study.rounds.grace_s,
            max_training_s=study.rounds.max_training_s,
        )
        return cls(
            name=study.name,
            description=study.description,
            task=study.task,
            rounds=rounds,
            privacy=privacy,
            original=study,
        )

    @functools.cached_property
    def digest(self) -> Digest:
        return self.original.digest

    @property
    def kind(self) -> StudyKind:
        return ANALYSIS

    @property
    def is_summing(self) -> bool:
        return True

    @property
    def as_approved(self) -> Study:
        return self.original


def find_site_count_error(study: Study, members: Collection[NodeName]) -> str:
    """Return the error if a study has too few training sites for its script's sums; otherwise an empty string."""
    sites = study.training_sites(study.privacy.sites or members)
    needed = study.privacy.min_updates
    if len(sites) >= needed:
        return ""
    return (
        f"task.sums: federated_sum needs {needed} training sites or more: with fewer, one site could derive "
        "another's numbers. If the sites trust each other, set privacy.trusted_sites = true"
    )
