"""The cohort and the derived columns of a training study, for the operator who exports its model."""

from appliance.analysis.statistics.disclosure import describe_where
from appliance.protocol.settings import TaskSettings
from appliance.sdk.review.cohort import find_cohort


def export_notes(task: TaskSettings) -> list[str]:
    """Return what the user of an exported model must know about its rows and inputs."""
    cohort = find_cohort(task)
    if cohort is None:
        return []

    notes = []
    if cohort.where:
        notes.append(f"The model was trained on a cohort, which the file does not check: {describe_where(cohort)}.")
    if cohort.derived:
        notes.append(f"The file does not derive {', '.join(cohort.derived)}; read_features computes its inputs.")
    return notes
