"""Turns a trainer's first result into a study's initial model. A node, ``check`` and ``simulate`` all use this."""

import re
from collections.abc import Iterator

from msgspec import UNSET

from appliance.aggregation.column_statistics import columns_to_report
from appliance.aggregation.counts import TaskOutputs
from appliance.aggregation.model_description import read_description, with_weights_of
from appliance.common.ids import Digest
from appliance.common.zero_copy import Buffer, read_chunks
from appliance.protocol.study import InitialModel, Study

_TRAINER_FINGERPRINT = re.compile(r".* \([0-9a-f]{12}\)")
"""The form of the built-in trainer's fingerprints. A site's own program can report only column sums."""


def initial_model_chunks(study: Study, base: Buffer | None, submitted: Buffer) -> Iterator[bytes | memoryview]:
    """Yield the initial model. ``base`` is the model that ``study.initial`` names."""
    if base is None or study.kind.sums_histograms:
        return read_chunks(submitted)
    # A site's own program may ignore ``base`` and submit untrained weights, so take the values from ``base``.
    return with_weights_of(base, submitted)


def describe_initial_model(
    study: Study, model: Buffer, digest: Digest, fingerprint: str, outputs: TaskOutputs
) -> InitialModel:
    """Return the record of an initial model. A flag that is false stays unset, so it is not encoded."""
    description = read_description(model)
    has_roles = description is not None and description.has_roles
    columns = columns_to_report(model)
    has_noisy_columns = columns > 0 and study.privacy.epsilon is not None
    has_column_counts = has_noisy_columns and _TRAINER_FINGERPRINT.fullmatch(fingerprint) is not None
    return InitialModel(
        digest=digest,
        task=fingerprint,
        classes=outputs.classes,
        columns=columns,
        model_bytes=len(model),
        metrics=tuple(outputs.metrics),
        multi_label=outputs.is_multi_label or UNSET,
        has_roles=has_roles or UNSET,
        has_column_counts=has_column_counts or UNSET,
    )
