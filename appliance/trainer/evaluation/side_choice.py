"""Corrects a study's split, so that only untrained samples validate."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from appliance.trainer.evaluation.key_arrays import count_in, decode_keys, earlier_copies, is_in
from appliance.trainer.evaluation.loaded_samples import LoadedSamples, Mask
from appliance.trainer.evaluation.recorded_sides import group_sides, row_sides
from appliance.trainer.evaluation.sample_records import Details, Record
from appliance.trainer.evaluation.side_rules import Comparison, combine, compare


@dataclass(frozen=True, slots=True, kw_only=True)
class Sides:
    """Masks of ``LoadedSamples``. A sample may be in neither set.

    Attributes:
        untrained: the samples to record as untrained. They differ from ``validation`` with an obstacle or ``epsilon``.
        other_split: the samples that are left out because an earlier study of unchanged data has trained on them.
    """

    training: Mask
    validation: Mask
    untrained: Mask
    other_split: Mask


def decide_sides(
    samples: LoadedSamples, own: Record | None, origins: Sequence[Record], sources: frozenset[str]
) -> tuple[Sides, Comparison]:
    """Return the two sets and what decides them, given the study's own record and its origins', newest first."""
    records = [record for record in (own, *origins) if record is not None and record.training]
    comparisons = [compare(samples, record, sources) for record in records]
    comparison = combine(samples, comparisons)

    candidates = samples.is_held_out
    if records and samples.can_move:
        keeps_side = _find_fixed(samples, records[0], is_own=records[0] is own)
        candidates = candidates | (comparisons[0].validated & keeps_side)

    untrained = candidates & comparison.untrained
    if own is not None and own.training and not samples.can_move:
        untrained &= ~_find_newly_trained(samples, own)

    other_split = np.zeros_like(candidates)
    for record, each in zip(records, comparisons, strict=True):
        if record is not own and not _follows_change(record):
            other_split |= candidates & ~untrained & each.trained & ~_suits_split(samples, record)

    training = ~samples.is_held_out & ~untrained
    if samples.can_move:
        training |= samples.whole_groups(candidates & ~untrained) & ~other_split

    validation = untrained
    if comparison.obstacle:
        validation = np.zeros_like(untrained)
        # Leaving out only the unedited rows would bias the model. After mere removals, the next export may be whole.
        has_edits = not np.all(comparison.trained | comparison.validated)
        if samples.can_move and has_edits:
            training = np.ones_like(untrained)

    sides = Sides(
        training=training, validation=validation, untrained=untrained & ~training, other_split=other_split & ~training
    )
    return sides, comparison


def _follows_change(record: Record) -> bool:
    return isinstance(record.details, Details) and record.details.follows_change


def _find_fixed(samples: LoadedSamples, record: Record, *, is_own: bool) -> Mask:
    """Return a mask of the samples that stay in a record's validation set wherever the split puts them."""
    if samples.groups is not None:
        has_same_groups = group_sides(samples, record) is not None
        return np.full_like(samples.is_held_out, has_same_groups and (is_own or _follows_change(record)))
    if samples.identity.numbers_copies:  # the split depends on the file's order
        return np.ones_like(samples.is_held_out)

    rows = row_sides(samples, record)
    return is_in(rows.keys, rows.keys[samples.is_held_out]) & ~is_in(rows.keys, rows.trained)


def _find_newly_trained(samples: LoadedSamples, record: Record) -> Mask:
    """Return a mask of the rows or groups that have entered the training file since a record."""
    keys, _, recorded, _ = row_sides(samples, record)
    groups = group_sides(samples, record)
    if groups is not None and samples.groups is not None:
        keys = samples.groups
        recorded = decode_keys(groups.trained_groups)
    return is_in(keys, keys[~samples.is_held_out]) & ~is_in(keys, recorded)


def _suits_split(samples: LoadedSamples, record: Record) -> Mask:
    """Return a mask of the samples that the record's own split may hold out, as copies or under a new ID."""
    groups = group_sides(samples, record)
    if groups is not None and samples.groups is not None:
        return ~is_in(samples.groups, decode_keys(groups.trained_groups))
    if not samples.can_move:
        return np.zeros_like(samples.is_held_out)

    recorded = count_in(samples.contents, decode_keys(record.training))
    training = count_in(samples.contents, samples.contents[~samples.is_held_out])
    is_further_copy = (recorded > 0) & (training >= recorded)
    return is_further_copy | samples.identity.numbers_copies


def decide_private_sides(
    samples: LoadedSamples, origins: Sequence[Record], untrained: Mask, *, by_person: bool = False
) -> Sides:
    """Return the sets of a study with ``epsilon``, in which no privacy unit's side may depend on other units."""
    find_trained = _find_trained_by_person if by_person else _find_trained_copies
    is_trained = np.zeros_like(samples.is_held_out)
    for record in origins:
        is_trained[samples.is_held_out] |= find_trained(samples, record)

    validation = samples.is_held_out & ~is_trained
    return Sides(
        training=~samples.is_held_out, validation=validation, untrained=untrained & validation, other_split=is_trained
    )


def _find_trained_copies(samples: LoadedSamples, record: Record) -> Mask:
    """Return which of the held-out samples have trained.

    Equal samples can't be told apart, so as many of them stay as have not trained. One sample more or less in any of
    the sets therefore changes the result by at most one sample, on which differential privacy relies.
    """
    keys = samples.contents[samples.is_held_out]
    copies = count_in(keys, keys if samples.identity.has_validation_file else samples.contents)
    trained = count_in(keys, decode_keys(record.training))
    validated = count_in(keys, decode_keys(record.validation))
    untrained_copies = np.maximum(copies - trained, validated)
    return (trained > 0) & (earlier_copies(keys) >= untrained_copies)


def _find_trained_by_person(samples: LoadedSamples, record: Record) -> Mask:
    """Return which of the held-out samples have trained. Copies are not counted, because others have them too."""
    groups = group_sides(samples, record)
    if groups is not None and samples.groups is not None:
        return is_in(samples.groups[samples.is_held_out], decode_keys(groups.trained_groups))

    keys = samples.contents[samples.is_held_out]
    return is_in(keys, decode_keys(record.training)) & ~is_in(keys, decode_keys(record.validation))
