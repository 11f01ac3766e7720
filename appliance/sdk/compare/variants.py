"""Finds the studies that are attempts at the same model, whether or not an approval of variants covers them."""

from collections.abc import Iterable

import msgspec

from appliance.common.ids import start_id
from appliance.sdk.views.studies import StudyDetails


def start_of(details: StudyDetails) -> str:
    """Return the key that a study has in ``StudyDetails.origins``."""
    return start_id(details.study.first_digest, details.at)


def by_start(studies: Iterable[StudyDetails]) -> dict[str, StudyDetails]:
    """Return the started studies, oldest first. An archived copy counts only if the cluster has deleted its study."""
    found: dict[str, StudyDetails] = {}
    for details in sorted(studies, key=lambda details: (details.at, details.view.is_archived)):
        if not details.view.proposal:
            found.setdefault(start_of(details), details)
    return found


def target_key(details: StudyDetails) -> bytes:
    """Return a value that is equal for studies that predict the same target on one dataset."""
    task = details.study.task
    return msgspec.json.encode([task.data, task.options.get("label"), details.classes])


def _family_key(details: StudyDetails) -> bytes | None:
    """Return a value that is equal for variants; None for a study that trains no model of its own."""
    study = details.study
    if not study.kind.has_model or study.is_evaluation_only or study.is_trial:
        return None

    # The digest of the code is left out, because an author who edits a constant also chooses among the results.
    code = [study.task.name, study.task.options.get("script")]
    return target_key(details) + msgspec.json.encode([code, study.initial])


def find_families(studies: Iterable[StudyDetails]) -> list[list[StudyDetails]]:
    """Return each set of two or more trainings with the same task or script, dataset, target and initial model."""
    families: dict[bytes, list[StudyDetails]] = {}
    for details in by_start(studies).values():
        if key := _family_key(details):
            families.setdefault(key, []).append(details)
    return [family for family in families.values() if len(family) > 1]


def find_variants(details: StudyDetails, studies: Iterable[StudyDetails]) -> list[StudyDetails]:
    """Return the other studies of a study's family, oldest first."""
    key = _family_key(details)
    if key is None:
        return []

    variants = by_start(other for other in studies if _family_key(other) == key)
    variants.pop(start_of(details), None)
    return list(variants.values())
