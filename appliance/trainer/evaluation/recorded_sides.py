"""Reads and extends the sides in a record, by the kind of key that loaded samples have too."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from appliance.trainer.evaluation.key_arrays import (
    Keys,
    count_missing,
    decode_keys,
    distinct_keys,
    encode_keys,
    is_in,
    merge,
)
from appliance.trainer.evaluation.loaded_samples import LoadedSamples, Mask
from appliance.trainer.evaluation.sample_records import Details, GroupSides, Record, RowSides


class RowKeys(NamedTuple):
    """The keys of the samples, of their table's other rows, and of a record's two sides."""

    keys: Keys
    outside: Keys
    trained: Keys
    untrained: Keys


def row_sides(samples: LoadedSamples, record: Record) -> RowKeys:
    """Return keys of raw cells if these tell the record's sides apart, or else keys of the features and the label."""
    sides = _raw_sides(samples, record)
    if sides is not None and not is_in(decode_keys(sides.untrained), decode_keys(sides.trained)).any():
        keys = samples.rows
        outside = keys[:0] if samples.identity.unused is None else samples.identity.unused
    else:
        sides = _content_sides(record)
        keys = samples.contents
        outside = samples.table_contents[len(keys) :]
    return RowKeys(keys, outside, decode_keys(sides.trained), decode_keys(sides.untrained))


def differs_from(samples: LoadedSamples, records: Sequence[Record]) -> bool:
    """Return whether some samples are in no record of training, or the table lacks rows of the newest one."""
    sides = [_content_sides(record) for record in records if record.training]
    if not sides:
        return False

    recorded = [decode_keys(each.trained + each.untrained) for each in sides]
    has_added = count_missing(samples.contents, np.concatenate(recorded)) > 0
    return has_added or count_missing(recorded[0], samples.table_contents) > 0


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
    record: Record,
    details: Details,
    samples: LoadedSamples,
    *,
    training: Mask,
    untrained: Mask,
    lost_rows: int,
    has_new_ids: bool,
) -> Record:
    """Return a record with further trained samples. ``details`` is completed with the sides."""
    # A kind of key that the record lacks can begin only while all samples that have trained are at hand.
    can_begin = not count_missing(decode_keys(record.training), samples.contents[training])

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
            groups = replace(groups, were_reassigned=has_new_ids)

    contents = _extend_rows(_content_sides(record), samples.contents, training, untrained)
    details = replace(details, untrained=contents.untrained, columns=samples.identity.columns, rows=rows, groups=groups)
    record = replace(record, training=contents.trained, details=details)

    # The absent rows that the record keeps may return, so the next comparison counts them again.
    kept = row_sides(samples, record)
    absent = count_missing(kept.untrained, np.concatenate([kept.keys, kept.outside]))
    return replace(record, details=replace(details, lost_rows=max(0, lost_rows - absent)))


def _extend_rows(sides: RowSides, keys: Keys, training: Mask, untrained: Mask) -> RowSides:
    trained = encode_keys(merge(decode_keys(sides.trained), keys[training]))
    untrained_keys = keys[untrained]
    if _may_return(sides, trained):
        earlier = decode_keys(sides.untrained)
        absent = earlier[~is_in(earlier, keys)]
        untrained_keys = np.concatenate([untrained_keys, absent])
    return RowSides(trained=trained, untrained=encode_keys(untrained_keys))


def _may_return(sides: RowSides, trained: bytes) -> bool:
    """Return whether absent validation rows are still untrained: no row has begun to train that may be their edit."""
    return trained == sides.trained


def _extend_groups(sides: GroupSides, members: Keys, groups: Keys, untrained: Mask) -> GroupSides:
    # A row that is left out counts as trained in its present group, or an edit would let it validate.
    is_new = ~untrained & ~is_in(members, decode_keys(sides.trained))
    return GroupSides(
        source=sides.source,
        trained=sides.trained + encode_keys(members[is_new]),
        trained_groups=sides.trained_groups + encode_keys(groups[is_new]),
        untrained=encode_keys(members[untrained]),
        untrained_groups=encode_keys(distinct_keys(groups[untrained])),
    )
