"""Ends the attempts to load a table that does not fit into the trainer's memory."""

from appliance.common.errors import TABLE_TOO_LARGE_KIND, OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.protocol.study import Study
from appliance.trainer.process.dataset_watch import DatasetWatch

MAX_ATTEMPTS = 3
"""Another program may have needed the memory only for a while."""


class TableTooLargeError(OperatorError):
    """The trainer does not try to load this table again."""

    kind = TABLE_TOO_LARGE_KIND


def identify_load(study: Study, watch: DatasetWatch) -> Digest:
    """Return a digest that changes with the study, the dataset's settings and its files."""
    inputs = (study.digest, watch.data, watch.snapshot.digest())
    return compute_digest(repr(inputs).encode())
