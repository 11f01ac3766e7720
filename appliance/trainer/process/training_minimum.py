"""Keeps a study from selecting a few persons for a site's update, whichever of its keys does that."""

import numpy as np

from appliance.common.small_counts import MIN_ROWS
from appliance.tables.errors import EmptySetError, SmallCohortError
from appliance.trainer.datasets.plain_datasets import has_own_sample_format
from appliance.trainer.datasets.sample_count import count_samples
from appliance.trainer.evaluation.sample_identity import Selection
from appliance.trainer.privacy.persons import number_persons
from appliance.trainer.task import Task
from appliance.trainer.units.listing import MIN_UNITS


def check_training_minimum(task: Task, loaded_samples: int) -> str:
    """Return a warning if few persons train because the dataset is small; otherwise an empty string.

    ``loaded_samples`` counts the training set before the site's records have moved any sample. For a task's own code,
    no larger dataset is known.
    Raises SmallCohortError if the study has selected them from a larger dataset.
    """
    rows = count_samples(task.training)
    selections = [Selection(training=rows, total=loaded_samples)]
    selections += getattr(getattr(task, "identity", None), "selections", ())
    small = [each for each in selections if each.training < MIN_ROWS]
    if not small:
        return ""

    problem = f"fewer than {MIN_ROWS} rows, persons or groups train at this site"
    # An ordinary split of a dozen rows leaves fewer than ten, but singles out nobody.
    if any(each.total >= MIN_ROWS and 2 * each.training < each.total for each in small):
        raise SmallCohortError(
            f"with the study's label, cohort and split, {problem}, so it can't take part. Refuse the study, or start "
            "one with another split, or with this site in rounds.validation_only"
        )

    if rows < MIN_ROWS:
        warning = f"fewer than {MIN_ROWS} rows train here, so an update can reveal them; add rows, or refuse the study"
        if has_own_sample_format(task):
            warning += f". The training set's size is {rows}, which is the update's weight and must count samples"
        return warning
    return (
        f"the {rows} training rows belong to fewer than {MIN_ROWS} persons or groups. If these are persons, this "
        "site's update can reveal them: add persons, or refuse the study"
    )


def require_both_sets(task: Task, *, trains: bool, by_person: bool = False) -> None:
    """Raise EmptySetError if a site with a privacy budget would send only noise."""
    if trains and by_person and len(np.unique(number_persons(task.training))) < MIN_UNITS:
        raise EmptySetError(
            f"fewer than {MIN_UNITS} persons train here, which is too few to learn from; check that the rows have a "
            "value in the column of the dataset's id, and the study's label and split"
        )

    advice = "so this site would send only noise for it; check the study's label and split"
    if trains and not len(task.training):
        raise EmptySetError(f"the training set is empty, {advice}")
    if not len(task.held_out):
        raise EmptySetError(f"the validation set is empty, {advice}")
