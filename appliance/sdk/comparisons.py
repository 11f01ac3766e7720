"""Tells whether the metrics of several studies, or of two versions, come from the same validation set."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from appliance.common.absence_reasons import format_names
from appliance.sdk.views.data import ValidationSet, compare_validation_sets
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.studies import StudyDetails, StudyView


def compare_studies(studies: Iterable[StudyDetails]) -> dict[str, str]:
    """Return a note for each study whose validation set may differ from that of its dataset's latest study."""
    return {name: f"{name} and {latest}: {note}" for name, latest, note in _compare_with_latest(studies)}


def summarize_validation_sets(studies: Iterable[StudyDetails]) -> list[str]:
    """Return the notes of ``compare_studies``, with one for all studies of which the same is true."""
    names_by_note: dict[tuple[str, str], list[str]] = defaultdict(list)
    for name, latest, note in _compare_with_latest(studies):
        names_by_note[latest, note].append(name)
    return [f"{format_names(names)}, compared with {latest}: {note}" for (latest, note), names in names_by_note.items()]


def _compare_with_latest(studies: Iterable[StudyDetails]) -> Iterator[tuple[str, str, str]]:
    """Yield a study's name, that of its dataset's latest study, and the note on their validation sets, if any."""
    by_dataset: dict[str, list[StudyView]] = defaultdict(list)
    for details in sorted(studies, key=lambda details: details.at):
        if details.view.data.validation_set:
            by_dataset[details.study.task.data].append(details.view)

    for *earlier, latest in by_dataset.values():
        for view in earlier:
            if note := compare_validation_sets([view.data.validation_set, latest.data.validation_set]):
                yield view.name, latest.name, note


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
