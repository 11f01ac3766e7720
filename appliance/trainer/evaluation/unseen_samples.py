"""Selects the samples that are known not to have trained a model, whichever side the split gives them."""

from collections.abc import Sequence

import numpy as np

from appliance.protocol.study import Study
from appliance.trainer.datasets.rearrangement import can_join
from appliance.trainer.evaluation.key_arrays import Keys, count_in, decode_keys
from appliance.trainer.evaluation.loaded_samples import LoadedSamples, Mask, for_validation_only
from appliance.trainer.evaluation.sample_records import GroupSides, Record
from appliance.trainer.evaluation.side_rules import (
    find_doubt,
    find_verdict,
    group_sides,
    has_few_distinct,
    row_sides,
    without_cells,
)
from appliance.trainer.task import Task

UNIDENTIFIED_REASON = "the task's samples can't be identified, because its sample_ids gives none"
ALIKE_REASON = "most rows have many duplicates, so new rows can't be told from training rows in another file"
_ONLY_VALIDATION_REASON = "the task offers only its validation set; see with_all_rows_held_out"
_MAX_EQUAL_FRACTION = 0.1
"""A table is never new data if a larger fraction of its rows equal training rows."""
_CHANCE_FACTOR = 3
_CHANCE_MARGIN = 5
"""New data may have this factor times the expected number of equal rows, plus this margin."""


def find_obstacle(
    study: Study, task: Task, samples: LoadedSamples | None, records: Sequence[Record], sources: frozenset[str]
) -> str:
    """Return why complete records do not show which of a task's samples are unseen, or ""."""
    if not can_evaluate_training_set(study, task, samples):
        offered = task.with_all_rows_held_out()
        if offered is task and len(task.training):
            return _ONLY_VALIDATION_REASON
        if samples is not None:
            samples = for_validation_only(samples, offered)

    trained = [record for record in records if record.training]
    if not trained:
        return ""
    if samples is None:
        return UNIDENTIFIED_REASON
    if _cannot_recognize_rows(samples, trained, sources):
        return ALIKE_REASON

    newest = trained[0]  # a doubt about an older record has marked the newer one as incomplete
    return find_doubt(samples, newest, np.ones_like(samples.is_held_out), sources)


def can_evaluate_training_set(study: Study, task: Task, samples: LoadedSamples | None) -> bool:
    """Return whether training samples can be evaluated as they are. A plug-in may have resampled them."""
    return samples is not None and study.task.is_built_in and can_join(task.training, task.held_out)


def find_unseen(samples: LoadedSamples, records: Sequence[Record], sources: frozenset[str]) -> Mask:
    """Return a mask of the samples that did not train, and whose groups did not. ``records`` are newest first.

    ``samples.can_move`` must be false: nothing trains, so only a missing training sample puts new samples in doubt.
    """
    excluded = np.zeros_like(samples.is_held_out)
    cleared = np.zeros_like(excluded)
    for record in records:
        if not record.training:
            continue

        record = _with_distinct_keys(samples, record)  # noqa: PLW2901 - the same record, with fewer kinds of key
        verdict = find_verdict(samples, np.ones_like(excluded), record, is_own=False)
        if _is_new_data(samples, record, sources):
            suspect = verdict.trained | np.isin(samples.contents, decode_keys(record.training))
        elif verdict.doubtful.any() and _lacks_most_validation_rows(samples, record):
            suspect = np.ones_like(excluded)  # the remaining matches with validation rows may be by chance
        else:
            suspect = verdict.trained | verdict.doubtful

        if samples.groups is None or _matching_groups(samples, record) is not None:
            excluded |= suspect & ~cleared
        excluded |= _find_trained_groups(samples, record)
        if record.details:  # that study has applied its rules to all older records
            cleared |= verdict.untrained

    return samples.whole_groups(~excluded)


def _cannot_recognize_rows(samples: LoadedSamples, records: Sequence[Record], sources: frozenset[str]) -> bool:
    """Return whether the data has another name and path, and its rows are too alike to tell old ones from new ones."""
    for record in records:
        if sources & record.sources or _matching_groups(samples, record) is not None:
            continue

        _, _, sides = row_sides(samples, _with_distinct_keys(samples, record))
        if has_few_distinct(decode_keys(sides.trained)):
            return True
    return False


def _with_distinct_keys(samples: LoadedSamples, record: Record) -> Record:
    """Return the record without its raw cells if they have so few values that they identify no row."""
    _, _, sides = row_sides(samples, record)
    if has_few_distinct(decode_keys(sides.trained)):
        return without_cells(record)
    return record


def _matching_groups(samples: LoadedSamples, record: Record) -> GroupSides | None:
    """Return the record's groups; None unless the samples have groups from the same column."""
    return None if samples.groups is None else group_sides(samples, record)


def _find_trained_groups(samples: LoadedSamples, record: Record) -> Mask:
    """Return a mask of samples that may belong to a group which has trained. It has one or more of each such group."""
    sides = _matching_groups(samples, record)
    if sides is not None and samples.groups is not None:
        return np.isin(samples.groups, decode_keys(sides.trained_groups))

    has_other_groups = bool(record.details and record.details.groups)
    if samples.groups is None and not has_other_groups:
        return np.zeros_like(samples.is_held_out)

    # Of equal rows, those that the split holds out are taken for the former validation rows.
    has_validated = find_verdict(samples, samples.is_held_out, record, is_own=False).untrained
    if has_other_groups:  # any other row may belong to one of the record's groups
        return ~has_validated

    verdict = find_verdict(samples, np.ones_like(has_validated), record, is_own=False)
    if verdict.doubtful.any():  # training rows are missing, and their groups are unknown
        return np.ones_like(has_validated) if record.details else ~has_validated

    keys, _, rows = row_sides(samples, record)
    return np.isin(keys, decode_keys(rows.trained)) & ~has_validated


def _lacks_most_validation_rows(samples: LoadedSamples, record: Record) -> bool:
    """Return whether a table without groups has at most half of the record's validation rows."""
    if samples.groups is not None:
        return False

    _, present, sides = row_sides(samples, record)
    is_present = np.isin(decode_keys(sides.untrained), present)
    return 2 * int(is_present.sum()) <= len(is_present)


def _is_new_data(samples: LoadedSamples, record: Record, sources: frozenset[str]) -> bool:
    """Return whether the data has another name and path, and shares no more rows with a record than chance explains."""
    if sources & record.sources:
        return False

    trained = decode_keys(record.training)
    groups = _matching_groups(samples, record)
    if groups is not None and samples.groups is not None:
        # The rows of a returning group are left out in any case, and do not show that groups have new IDs.
        is_new_group = ~np.isin(samples.groups, decode_keys(groups.trained_groups))
        return _are_equal_by_chance(samples.contents[is_new_group], trained)

    keys, _, sides = row_sides(samples, record)
    return _are_equal_by_chance(samples.contents, trained) and _are_equal_by_chance(keys, decode_keys(sides.trained))


def _are_equal_by_chance(keys: Keys, trained: Keys) -> bool:
    """Return whether chance explains how many of ``keys`` are in ``trained``."""
    equal = int(np.isin(keys, trained).sum())
    if equal > _MAX_EQUAL_FRACTION * min(len(keys), len(trained)):
        return False

    # A new row equals a training row about as often as a training row equals another one (Good 1953).
    probability = float(np.mean(count_in(trained, trained) > 1))
    return equal <= _CHANCE_FACTOR * probability * len(keys) + _CHANCE_MARGIN
