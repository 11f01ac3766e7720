"""The two rules that say which samples did not train a model: one for data with groups, and one for other data.

Training, evaluation and prediction all ask ``compare_with_records``.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from appliance.trainer.evaluation.chance_matches import are_suspicious, count_matches, count_moved
from appliance.trainer.evaluation.key_arrays import (
    Keys,
    count_in,
    count_missing,
    decode_keys,
    distinct_keys,
    earlier_copies,
    is_in,
)
from appliance.trainer.evaluation.loaded_samples import LoadedSamples, Mask
from appliance.trainer.evaluation.recorded_sides import group_sides, row_sides
from appliance.trainer.evaluation.sample_records import GroupSides, Record

_MAX_LOST_SHARE = 0.05
"""Of the rarest class's validation rows. Edits depend on the outcome, so all lost rows may be of that class."""
_MIN_UNEDITED_SHARE = 0.1
"""The share of groups whose unedited rows confirm that the identifiers have kept their meaning."""
_MAX_CORRECTED_GROUPS = 5
"""So few groups with a new identifier are corrections. They count as trained, and the others still validate."""
_USUAL_VALIDATION_RATIO = 0.25
"""Validation rows for each training row. Earlier releases kept only the vanished training rows in their records."""

REAPPEARED = "rows that trained the model reappear under other identifiers"
_UNRECOGNIZED = "earlier rows were edited or removed, so these rows can't be told from edited ones"
_ALIKE = "some rows equal training rows, and it is unclear whether chance explains that"
_OTHER_GROUPS = "the model's study split its rows by a column that is not used here"
_UNCONFIRMED = "the identifiers may have been reassigned; if they are stable, declare them as id in node.toml"
_EARLIER_RELEASE = "rows were edited or removed, possibly while an earlier release trained on them"


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """What records say about loaded samples. A sample that is neither trained nor untrained may be an edited one.

    Attributes:
        validated: the untrained samples that have been in a validation set, or whose groups have.
        lost_rows: the validation rows that were edited or removed, over all exports; 0 with groups.
        obstacle: why no sample may validate, because the untrained ones may be a biased selection; otherwise empty.
        doubt: why an untrained sample may have trained after all; otherwise empty.
    """

    trained: Mask
    untrained: Mask
    validated: Mask
    lost_rows: int = 0
    obstacle: str = ""
    doubt: str = ""


def compare_with_records(samples: LoadedSamples, records: Sequence[Record], sources: frozenset[str]) -> Comparison:
    """Compare samples with the records of a model and its ancestors, newest first."""
    return combine(samples, [compare(samples, record, sources) for record in records if record.training])


def combine(samples: LoadedSamples, comparisons: Sequence[Comparison]) -> Comparison:
    """Combine comparisons, newest first. A study has already checked its validation set against all older records."""
    nothing = np.zeros_like(samples.is_held_out)
    result = Comparison(trained=nothing, untrained=~nothing, validated=nothing)
    for older in comparisons:
        if not result.validated.any():
            result = replace(
                result,
                lost_rows=max(result.lost_rows, older.lost_rows),
                obstacle=result.obstacle or older.obstacle,
                doubt=result.doubt or older.doubt,
            )
        elif older.obstacle:
            result = replace(result, untrained=result.validated)

        untrained = result.validated | (result.untrained & older.untrained)
        result = replace(
            result,
            trained=(result.trained | older.trained) & ~untrained,
            untrained=untrained,
            validated=(result.validated | older.validated) & untrained,
        )
    return result


def compare(samples: LoadedSamples, record: Record, sources: frozenset[str]) -> Comparison:
    """Compare samples with one record of training. ``sources`` has their dataset's name and paths."""
    is_same_source = bool(sources & record.sources)
    sides = group_sides(samples, record)
    if sides is None or samples.groups is None:
        comparison = _compare_rows(samples, record, is_same_source=is_same_source)
        has_other_groups = record.details and record.details.groups
        if has_other_groups and comparison.validated.any():  # an added row may be a trained person's
            return replace(comparison, untrained=comparison.validated)
        if has_other_groups:
            return replace(comparison, doubt=_OTHER_GROUPS)
        return comparison

    trained_groups = decode_keys(sides.trained_groups)
    if not is_in(decode_keys(sides.untrained_groups), trained_groups).any():
        return _compare_groups(samples, samples.groups, sides, is_same_source=is_same_source)

    # An ancestor's split or a validation file has divided some groups, so only single rows have a side.
    comparison = _compare_rows(samples, record, is_same_source=is_same_source)
    trained = comparison.trained | (is_in(samples.groups, trained_groups) & ~comparison.validated)
    return replace(comparison, trained=trained, untrained=comparison.untrained & ~trained)


def _compare_groups(samples: LoadedSamples, groups: Keys, sides: GroupSides, *, is_same_source: bool) -> Comparison:
    """The groups that did not train are untrained, unless trained rows reappear in them."""
    members, first = np.unique(decode_keys(sides.trained), return_index=True)
    trained_groups = decode_keys(sides.trained_groups)[first]
    trained_contents = members ^ trained_groups

    trained = is_in(groups, trained_groups)
    is_new = ~trained & ~is_in(samples.members, decode_keys(sides.untrained))
    matches = count_matches(samples.contents[is_new], trained_contents)
    has_reappeared = is_new & is_in(samples.contents, trained_contents)
    are_reassigned = matches.are_beyond_chance and len(distinct_keys(groups[has_reappeared])) > _MAX_CORRECTED_GROUPS
    if are_reassigned or (sides.were_reassigned and is_same_source):
        nothing = np.zeros_like(trained)
        return Comparison(trained=trained, untrained=nothing, validated=nothing, obstacle=REAPPEARED)

    doubt = ""
    is_present = is_in(trained_groups, samples.table_groups)
    if not matches.are_beyond_chance and not _are_identifying(samples, trained_contents):
        # Among many chance matches, only the rows of vanished groups can show that some persons have a new identifier.
        has_reappeared &= is_in(samples.contents, trained_contents[~is_present])
        moved = count_moved(samples.contents[is_new], trained_contents, is_present)
        if not moved.exceed_expectation or len(distinct_keys(groups[has_reappeared])) > _MAX_CORRECTED_GROUPS:
            has_reappeared[:] = False
            doubt = _ALIKE if moved.are_beyond_chance else ""
    trained = ~samples.whole_groups(~trained & ~has_reappeared)

    may_have_new_ids = samples.identity.has_serial_groups if is_present.any() else is_same_source
    if may_have_new_ids and is_new.any() and not samples.identity.has_declared_groups:
        is_unedited = is_in(members, samples.table_contents ^ samples.table_groups)
        unedited_share = len(distinct_keys(trained_groups[is_unedited])) / len(distinct_keys(trained_groups))
        is_confirmed = is_unedited.all() or (matches.are_conclusive and unedited_share >= _MIN_UNEDITED_SHARE)
        if not is_confirmed:
            doubt = _UNCONFIRMED

    validated = ~trained & is_in(groups, decode_keys(sides.untrained_groups))
    return Comparison(trained=trained, untrained=~trained, validated=validated, doubt=doubt)


def _compare_rows(samples: LoadedSamples, record: Record, *, is_same_source: bool) -> Comparison:
    """The validation rows are untrained. So are added rows, unless they may be the edits of rows that have vanished."""
    keys, outside, trained_keys, validation_keys = row_sides(samples, record)
    is_other_cohort = not count_missing(trained_keys, outside) and count_missing(trained_keys, keys) > 0
    if is_other_cohort or not is_same_source:
        if comparison := _compare_second_dataset(samples, record):
            return comparison

    # Equal rows can't be told apart. The first are taken for the validation rows, and the last for the trained ones.
    order = np.argsort(~samples.is_held_out, kind="stable")
    copy_number = np.empty(len(keys), np.int64)
    copy_number[order] = earlier_copies(keys[order])
    trained_copies = count_in(keys, trained_keys)
    validation_copies = count_in(keys, validation_keys)
    validated = copy_number < validation_copies
    trained = ~validated & (copy_number >= count_in(keys, keys) - trained_copies)

    earlier = np.concatenate([trained_keys, validation_keys])
    is_added = ~validated & ~trained
    if _are_identifying(samples, earlier) or count_matches(keys[is_added], earlier).exceed_expectation:
        trained |= is_added & (trained_copies > 0)  # a copy joins its row
        validated |= ~trained & (validation_copies > 0)

    present = np.concatenate([keys, outside])
    if samples.identity.has_validation_file and not count_missing(trained_keys, present):
        return Comparison(trained=trained, untrained=~trained, validated=validated)  # that whole file validates

    vanished = count_missing(earlier, present)
    is_narrowed = count_missing(earlier, keys) > 2 * vanished
    is_ambiguous = (trained_copies > 0) & (count_in(keys, present) > trained_copies) & is_in(keys, outside)
    doubt = _ALIKE if is_narrowed and is_ambiguous.any() else ""

    earlier_loss = 0
    if record.details and record.details.lost_rows is not None:
        earlier_loss = record.details.lost_rows
    elif vanished and (not record.details or record.details.follows_change):
        doubt = _EARLIER_RELEASE
        earlier_loss = int(_USUAL_VALIDATION_RATIO * count_missing(trained_keys, present))

    lost_rows = earlier_loss + count_missing(validation_keys, present)
    validation_rows = earlier_loss + len(validation_keys)
    obstacle = ""
    if lost_rows > max(1, _MAX_LOST_SHARE * samples.rarest_share * validation_rows):
        obstacle = f"{lost_rows} of {validation_rows} validation rows were edited or are missing"
    elif vanished:
        matches = count_matches(keys, earlier)
        if matches.are_conclusive and not matches.are_beyond_chance:  # the validated rows only equal earlier ones
            obstacle = _UNRECOGNIZED

    return Comparison(
        trained=trained,
        untrained=validated if vanished else ~trained,
        validated=validated,
        lost_rows=lost_rows,
        obstacle=obstacle,
        doubt=doubt,
    )


def _compare_second_dataset(samples: LoadedSamples, record: Record) -> Comparison | None:
    """Return that the samples are untrained if chance explains their matches with trained rows; otherwise None."""
    cells = row_sides(samples, record)
    earlier = np.concatenate([cells.trained, cells.untrained])
    if np.array_equal(np.sort(cells.keys), np.sort(earlier)):
        return None

    contents = decode_keys(record.training)
    tests = [count_matches(cells.keys, cells.trained), count_matches(samples.contents, contents)]
    if any(matches.are_beyond_chance for matches in tests):
        return None

    is_equal = is_in(samples.contents, contents)
    is_unclear = are_suspicious(cells.keys, earlier) or not any(matches.are_conclusive for matches in tests)
    trained = is_equal & _are_identifying(samples, contents)
    doubt = _ALIKE if is_unclear and is_equal.any() else ""
    return Comparison(trained=trained, untrained=~trained, validated=np.zeros_like(trained), doubt=doubt)


def _are_identifying(samples: LoadedSamples, keys: Keys) -> bool:
    """Return whether equal keys mean the same sample: they are IDs, as of images, or no two of them are equal."""
    return samples.has_ids or len(distinct_keys(keys)) == len(keys)
