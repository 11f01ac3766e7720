"""Decides which samples may validate, given the records of what has trained, and extends a record.

A table has no IDs, so an edited row looks like one row that vanishes and another that appears. A row is therefore known
to be untrained only if it has validated before, or if it appears while every earlier row is still there.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from appliance.trainer.evaluation.key_arrays import Keys, count_in, decode_keys, encode_keys, is_beyond, merge
from appliance.trainer.evaluation.loaded_samples import LoadedSamples, Mask
from appliance.trainer.evaluation.sample_records import Details, GroupSides, Record, RowSides

_MAX_REPEATED_EXPORTS = 4
_MIN_RENUMBERED_GROUPS = 3
_MIN_UNEDITED_SHARE = 0.1
"""The share of unedited rows that it takes to tell whether the groups have kept their IDs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sides:
    """Masks of ``LoadedSamples``. A sample may be in neither set.

    Attributes:
        other_split: the samples that are left out because an earlier study of unchanged data has trained on them.
    """

    training: Mask
    validation: Mask
    other_split: Mask


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The candidates for validation that one record shows to have trained, to be doubtful, and to be untrained."""

    trained: Mask
    doubtful: Mask
    untrained: Mask


def decide_sides(
    samples: LoadedSamples, own: Record | None, origins: Sequence[Record], sources: frozenset[str]
) -> Sides:
    """Return the two sets, given the study's own record and the records of its origins, newest first."""
    candidates = samples.is_held_out
    barred = np.zeros_like(candidates)
    cleared = np.zeros_like(candidates)
    other_split = np.zeros_like(candidates)

    if own is not None:
        candidates = candidates | _find_kept_in_validation(samples, own)
    elif origins and _follows_change(origins[0]):
        candidates = candidates | _find_kept_in_validation(samples, origins[0])
    elif origins:
        candidates = candidates | _find_displaced(samples, origins[0]) | _find_added_copies(samples, origins[0])

    if own is not None:
        verdict = find_verdict(samples, candidates, own, is_own=True)
        barred = verdict.trained | verdict.doubtful
        if own.details:
            cleared = verdict.untrained

    for record in origins:
        verdict = find_verdict(samples, candidates, record, is_own=False)
        trained = verdict.trained & ~cleared
        if not _follows_change(record):
            other_split |= trained & ~_find_further_copies(samples, record) & ~_find_numbered(samples, record)
        barred |= trained
        if _is_same_dataset(record, sources, samples.contents):
            barred |= verdict.doubtful & ~cleared
        if record.details:  # the study has applied these rules to all older records
            cleared |= verdict.untrained

    if samples.can_move and samples.groups is None:
        barred |= candidates & _find_untrained_copies(samples, barred & ~other_split, [own, *origins])

    validation = candidates & ~barred
    training = ~samples.is_held_out & ~validation
    if samples.can_move:
        training |= samples.whole_groups(barred) & ~other_split
    return Sides(training=training, validation=validation, other_split=other_split & ~training)


def _find_untrained_copies(samples: LoadedSamples, moved: Mask, records: Sequence[Record | None]) -> Mask:
    """Return a mask of the copies of ``moved`` samples, unless such a sample has already trained."""
    is_copy = np.isin(samples.rows, samples.rows[moved]) & np.isin(samples.contents, samples.contents[moved])
    for record in filter(None, records):
        is_copy[is_copy] = ~np.isin(samples.contents[is_copy], decode_keys(record.training))
    return is_copy


def _follows_change(record: Record) -> bool:
    return isinstance(record.details, Details) and record.details.follows_change


def _find_further_copies(samples: LoadedSamples, record: Record) -> Mask:
    """Return a mask of the samples of which the split still trains as many copies as a record has."""
    if not samples.can_move:
        return np.zeros_like(samples.is_held_out)

    recorded = count_in(samples.contents, decode_keys(record.training))
    training = count_in(samples.contents, samples.contents[~samples.is_held_out])
    return (recorded > 0) & (training >= recorded)


def _is_same_dataset(record: Record, sources: frozenset[str], contents: Keys) -> bool:
    """Return whether data shares its name, a path or a training sample with the data of a record."""
    if sources & record.sources:
        return True
    return bool(np.isin(decode_keys(record.training), contents).any())


def _find_kept_in_validation(samples: LoadedSamples, record: Record) -> Mask:
    """Return the samples of validation groups, or else the copies of validation rows, wherever the split puts them."""
    if not samples.can_move:
        return samples.is_held_out

    if samples.groups is not None:
        groups = group_sides(samples, record)
        if groups is None:
            return samples.is_held_out
        return np.isin(samples.groups, decode_keys(groups.untrained_groups))

    keys, _, sides = row_sides(samples, record)
    if not sides.trained:
        return samples.is_held_out
    held_out = np.intersect1d(keys[samples.is_held_out], decode_keys(sides.untrained))
    return np.isin(keys, np.setdiff1d(held_out, decode_keys(sides.trained))) | _find_displaced(samples, record)


def _find_added_copies(samples: LoadedSamples, record: Record) -> Mask:
    """Return a mask of the validation rows that have been copied since a record, and of their copies."""
    if samples.groups is not None:
        return np.zeros_like(samples.is_held_out)

    keys, _, sides = row_sides(samples, record)
    has_more_copies = count_in(keys, keys) > count_in(keys, decode_keys(sides.untrained))
    return has_more_copies & _find_kept_in_validation(samples, record)


def _find_ambiguous(samples: LoadedSamples, record: Record) -> Mask:
    """Return a mask of the samples whose raw cells a record has on both sides. Their features may still differ."""
    sides = _raw_sides(samples, record)
    if sides is None:
        return np.zeros_like(samples.is_held_out)

    on_both_sides = np.intersect1d(decode_keys(sides.trained), decode_keys(sides.untrained))
    if len(on_both_sides) and samples.identity.numbers_copies:  # the cells then identify no row
        return np.ones_like(samples.is_held_out)
    return np.isin(samples.rows, on_both_sides)


def _find_numbered(samples: LoadedSamples, record: Record) -> Mask:
    """Return a mask of the ambiguous samples whose side in the split depends on the file's order."""
    if not samples.can_move or not samples.identity.numbers_copies:
        return np.zeros_like(samples.is_held_out)
    return _find_ambiguous(samples, record)


def _find_displaced(samples: LoadedSamples, record: Record) -> Mask:
    """Return a mask of the validation rows that the split would train, because equal rows have changed places."""
    is_numbered = _find_numbered(samples, record)
    if not is_numbered.any():
        return is_numbered

    untrained = decode_keys(_content_sides(record).untrained)
    lacking = untrained[is_beyond(untrained, samples.contents[samples.is_held_out])]
    may_return = is_numbered & ~samples.is_held_out
    return may_return & ~_is_beyond_among(may_return, samples.contents, lacking)


def find_verdict(samples: LoadedSamples, candidates: Mask, record: Record, *, is_own: bool) -> Verdict:
    """Compare the candidates with a record. ``is_own`` is whether the record's study goes on to train the others."""
    if not record.training:
        nothing = np.zeros_like(candidates)
        return Verdict(trained=nothing, doubtful=nothing, untrained=nothing.copy())

    sides = group_sides(samples, record)
    if sides is not None and samples.groups is not None:
        return _judge_groups(samples, samples.groups, candidates, sides, is_own=is_own)

    verdict = _judge_rows(samples, candidates, record, is_own=is_own)
    is_ambiguous = _find_ambiguous(samples, record)
    if not record.details or not is_ambiguous.any():
        return verdict

    by_content = _judge_rows(samples, candidates, without_cells(record), is_own=is_own)
    return Verdict(
        trained=np.where(is_ambiguous, by_content.trained, verdict.trained),
        doubtful=np.where(is_ambiguous, by_content.doubtful, verdict.doubtful),
        untrained=np.where(is_ambiguous, by_content.untrained, verdict.untrained),
    )


def without_cells(record: Record) -> Record:
    """Return a record that identifies rows only by their features and labels."""
    if not record.details:
        return record
    return replace(record, details=replace(record.details, rows=None))


def _judge_rows(samples: LoadedSamples, candidates: Mask, record: Record, *, is_own: bool) -> Verdict:
    keys, present, sides = row_sides(samples, record)
    trained_keys = decode_keys(sides.trained)
    untrained_keys = decode_keys(sides.untrained)
    has_trained_copy = np.isin(keys, trained_keys)

    # Equal rows can't be told apart, so as many of them stay as have validated before.
    is_new = _is_beyond_among(candidates, keys, untrained_keys)
    trained = is_new & has_trained_copy
    if not is_own and has_few_distinct(trained_keys):  # a further equal row is then another case, and no copy
        further_keys = keys[is_beyond(keys, trained_keys)]
        trained &= _is_beyond_among(candidates, keys, further_keys)

    expected = trained_keys
    if samples.can_move:
        expected = np.concatenate([trained_keys, untrained_keys])

    doubtful = np.zeros_like(candidates)
    if _has_vanished(expected, present):
        doubtful = is_new.copy()

    if is_own:
        will_train = ~candidates
        if samples.can_move:
            will_train |= doubtful
        has_new_training_copy = candidates & ~has_trained_copy & np.isin(keys, keys[will_train])
        if samples.can_move:  # the split may divide the copies of a new row
            has_new_training_copy &= ~is_new
        doubtful |= has_new_training_copy
    return Verdict(trained=trained, doubtful=doubtful, untrained=candidates & ~is_new & ~doubtful)


def _judge_groups(
    samples: LoadedSamples, groups: Keys, candidates: Mask, sides: GroupSides, *, is_own: bool
) -> Verdict:
    trained_groups = decode_keys(sides.trained_groups)
    in_trained_group = np.isin(groups, trained_groups)
    untrained = np.isin(samples.members, decode_keys(sides.untrained))
    in_untrained_group = np.isin(groups, groups[untrained])

    doubtful = _find_regrouped(samples, sides) & ~untrained
    doubtful |= np.isin(groups, groups[doubtful]) & ~in_untrained_group
    if _are_groups_replaced(trained_groups, samples.table_groups) or _are_groups_renumbered(samples, groups, sides):
        doubtful |= ~in_untrained_group
    if is_own:  # a group of a validation file may begin to occur in the training file
        doubtful |= ~in_trained_group & np.isin(groups, groups[~candidates])

    return Verdict(
        trained=candidates & in_trained_group & ~untrained,
        doubtful=candidates & doubtful,
        untrained=candidates & untrained & ~doubtful,
    )


def _find_regrouped(samples: LoadedSamples, sides: GroupSides) -> Mask:
    """Return a mask of the samples that equal a trained sample which has vanished from its group."""
    members = decode_keys(sides.trained)
    contents = members ^ decode_keys(sides.trained_groups)
    has_vanished = ~np.isin(members, samples.table_contents ^ samples.table_groups)
    return np.isin(samples.contents, contents[has_vanished])


def _are_groups_replaced(trained_groups: Keys, groups: Keys) -> bool:
    """Return whether at least half of the trained groups have vanished, as when an export has new pseudonyms."""
    is_present = np.isin(np.unique(trained_groups), groups)
    return 2 * int(is_present.sum()) <= len(is_present)


def _are_groups_renumbered(samples: LoadedSamples, groups: Keys, sides: GroupSides) -> bool:
    """Return whether trained rows have moved between trained groups. Edited rows may then have moved too."""
    is_new = np.isin(groups, decode_keys(sides.trained_groups)) & ~np.isin(samples.members, decode_keys(sides.trained))
    has_moved = is_new & _find_regrouped(samples, sides)
    if len(np.unique(groups[has_moved])) < _MIN_RENUMBERED_GROUPS:
        return False

    # An edited row can equal another group's row by chance.
    chance = 1 - len(np.unique(samples.contents)) / len(np.unique(samples.members))
    return bool(has_moved[is_new].mean() >= _MIN_UNEDITED_SHARE / 2 + 2 * chance)


def find_doubt(samples: LoadedSamples, record: Record, validation: Mask, sources: frozenset[str]) -> str:
    """Return why rows of ``validation`` may have trained although the record does not show it, or ""."""
    if not validation.any() or not _is_same_dataset(record, sources, samples.contents):
        return ""
    if _may_be_renumbered(samples, record):
        return "nearly all rows have changed, and the IDs of split.group are serial numbers, which may have changed too"
    if _may_hide_edits(samples, record):
        return "training rows were edited or removed, possibly while release 0.4 trained on them"
    return ""


def _may_be_renumbered(samples: LoadedSamples, record: Record) -> bool:
    """Return whether groups with serial numbers have come or gone, and too few unedited rows confirm the numbers."""
    sides = group_sides(samples, record)
    if sides is None or not samples.identity.has_serial_groups:
        return False

    trained_groups = decode_keys(sides.trained_groups)
    groups = samples.table_groups
    known_groups = np.union1d(trained_groups, decode_keys(sides.untrained_groups))
    if np.array_equal(known_groups, np.unique(groups)):
        return False

    is_unedited = np.isin(samples.table_contents ^ groups, decode_keys(sides.trained))
    confirmed = np.unique(groups[is_unedited])
    return len(confirmed) < _MIN_UNEDITED_SHARE * len(np.intersect1d(trained_groups, groups))


def _may_hide_edits(samples: LoadedSamples, record: Record) -> bool:
    """Return whether release 0.4 may have written a record across an edit. It let edited rows validate."""
    if record.details or samples.groups is not None or not samples.can_move:
        return False

    return _has_vanished(decode_keys(record.training), samples.table_contents)


def _has_vanished(expected: Keys, present: Keys) -> bool:
    return bool(is_beyond(expected, present).any())


def has_few_distinct(keys: Keys) -> bool:
    """Return whether a typical row has more copies than a few repeated exports explain."""
    return bool(np.median(count_in(keys, keys)) > _MAX_REPEATED_EXPORTS)


def _is_beyond_among(mask: Mask, keys: Keys, others: Keys) -> Mask:
    """Return ``is_beyond`` for the keys under a mask, and False for all other keys."""
    result = np.zeros_like(mask)
    result[mask] = is_beyond(keys[mask], others)
    return result


def row_sides(samples: LoadedSamples, record: Record) -> tuple[Keys, Keys, RowSides]:
    """Return the samples' keys, the keys of the whole table, and the record's sides, by raw cells if both have them."""
    sides = _raw_sides(samples, record)
    if sides is None:
        return samples.contents, samples.table_contents, _content_sides(record)
    if samples.identity.unused is None:
        return samples.rows, samples.rows, sides
    return samples.rows, np.concatenate([samples.rows, samples.identity.unused]), sides


def _content_sides(record: Record) -> RowSides:
    untrained = record.details.untrained if record.details else record.validation
    return RowSides(trained=record.training, untrained=untrained)


def _raw_sides(samples: LoadedSamples, record: Record) -> RowSides | None:
    if record.details and set(record.details.columns) == set(samples.identity.columns):
        return record.details.rows
    return None


def group_sides(samples: LoadedSamples, record: Record) -> GroupSides | None:
    """Return the record's sides by group; None unless its groups come from the same column as the samples'."""
    if not record.details or record.details.groups is None:
        return None
    if record.details.groups.source != samples.identity.group_source:
        return None
    return record.details.groups


def extend_record(
    record: Record, details: Details, samples: LoadedSamples, *, training: Mask, untrained: Mask
) -> Record:
    """Return a record with further trained samples. ``details`` is completed with the sides."""
    # A kind of key that the record lacks can begin only while all samples that have trained are at hand.
    can_begin = not is_beyond(decode_keys(record.training), samples.contents[training]).any()

    rows = _raw_sides(samples, record)
    if rows is None and can_begin and samples.identity.columns:
        rows = RowSides()
    if rows is not None:
        rows = _extend_rows(rows, samples.rows, training, untrained)

    groups = None
    if samples.groups is not None:
        groups = group_sides(samples, record)
        if groups is None and can_begin:
            groups = GroupSides(source=samples.identity.group_source)
        if groups is not None:
            groups = _extend_groups(groups, samples.members, samples.groups, untrained)

    contents = _extend_rows(_content_sides(record), samples.contents, training, untrained)
    details = replace(details, untrained=contents.untrained, columns=samples.identity.columns, rows=rows, groups=groups)
    return replace(record, training=contents.trained, details=details)


def _extend_rows(sides: RowSides, keys: Keys, training: Mask, untrained: Mask) -> RowSides:
    trained = encode_keys(merge(decode_keys(sides.trained), keys[training]))
    untrained_keys = keys[untrained]
    if _may_return(sides, trained):
        earlier = decode_keys(sides.untrained)
        absent = earlier[~np.isin(earlier, keys)]
        untrained_keys = np.concatenate([untrained_keys, absent])
    return RowSides(trained=trained, untrained=encode_keys(untrained_keys))


def _may_return(sides: RowSides, trained: bytes) -> bool:
    """Return whether absent validation rows are still untrained: no row has begun to train that may be their edit."""
    return trained == sides.trained


def _extend_groups(sides: GroupSides, members: Keys, groups: Keys, untrained: Mask) -> GroupSides:
    # A row that is left out counts as trained in its present group, or an edit would let it validate.
    is_new = ~untrained & ~np.isin(members, decode_keys(sides.trained))
    return GroupSides(
        source=sides.source,
        trained=sides.trained + encode_keys(members[is_new]),
        trained_groups=sides.trained_groups + encode_keys(groups[is_new]),
        untrained=encode_keys(members[untrained]),
        untrained_groups=encode_keys(np.unique(groups[untrained])),
    )
