"""Tells whether the metrics of several studies, or of two versions, come from the same validation set."""

from collections import defaultdict
from collections.abc import Iterable

from appliance.sdk.views.data import ValidationSet, compare_validation_sets
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.studies import StudyDetails, StudyView


def compare_studies(studies: Iterable[StudyDetails]) -> dict[str, str]:
    """Return a note for each study whose validation set may differ from that of its dataset's latest study."""
    by_dataset: dict[str, list[StudyView]] = defaultdict(list)
    for details in sorted(studies, key=lambda details: details.at):
        if details.view.data.validation_set:
            by_dataset[details.study.task.data].append(details.view)

    notes = {}
    for *earlier, latest in by_dataset.values():
        for view in earlier:
            if note := compare_validation_sets([view.data.validation_set, latest.data.validation_set]):
                notes[view.name] = f"{view.name} and {latest.name}: {note}"
    return notes


def compare_versions(view: StudyView, entries: Iterable[LineageEntry]) -> str:
    """Return a note if a study's versions may have been evaluated on different validation sets; otherwise ""."""
    sets: dict[int, ValidationSet] = {}
    revisions = set()
    for entry in entries:
        if entry.metrics is None:
            continue
        revisions.add(view.data.comparable_revision(entry.version))
        change = view.data.last_validation_change(entry.version)
        sets[entry.version] = {
            "data": None if change is None else str(change),
            "row count": str(entry.metrics.samples) if view.epsilon is None else None,
        }

    if len(revisions) > 1:
        return f"Revision {max(revisions)} changed the code or the sites, so the metrics are not comparable."
    return compare_validation_sets(sets.values())
