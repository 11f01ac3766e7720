"""Keeps a site from sending two results on one base model from different rows. Their difference would reveal rows."""

import hashlib
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.aggregation.counts import Counts
from appliance.common.errors import OperatorError
from appliance.protocol.model_metadata import FINAL_EVALUATION, STATISTICS_ROUND
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory

SENT_RESULTS_DIR = "analyses/sent-results"
"""Relative to the trainer's state directory. Stored files have this path, although they belong to no analysis."""
MAX_ROUNDS = 10_000
_MAGIC = b"p2pfl-node sent results 1\n"
_KEY_BYTES = 8


class SentStatistics(Struct, frozen=True):
    """What other sites got with a result: the number of training samples, and ``TrainingResult.counts``.

    Attributes:
        is_final: whether the result was a study's final evaluation, which has no update.
    """

    samples: int
    counts: bytes
    is_final: bool = False


class _Record(Struct, frozen=True):
    """The results of one start of a study.

    Attributes:
        rows: the key of each result's rows, by the key of its order, oldest first.
        latest: the statistics of the last of these results.
    """

    started_at: float
    rows: dict[bytes, bytes] = {}
    latest: SentStatistics | None = None


_decoder = msgspec.msgpack.Decoder(_Record)


class SentResults:
    """The rows behind each result that this site has sent in a study. Methods raise StateError."""

    def __init__(self, trainer_dir: Path, study: Study, rows: str) -> None:
        """``rows`` identifies the loaded training set and validation set."""
        self._path = trainer_dir / SENT_RESULTS_DIR / study.first_digest.removeprefix("sha256:")
        self._rows = _key(rows)
        self._unevaluated_rows = _key(f"{rows} without metrics")
        """Recorded for an extension's first update, if other rows have evaluated its base model."""

    def validate(self, order: WorkOrder) -> SentStatistics | None:
        """Raise OperatorError if the order repeats a round on other rows. Return statistics to send again, if any.

        Equal rows in another order would give the statistics of another subset (``aggregation.count_rounding``).
        """
        record = self._load(order)
        key = _order_key(order)
        if key not in record.rows:
            return None

        is_latest = key == next(reversed(record.rows))
        statistics = record.latest if is_latest else None
        if record.rows[key] == self._rows:
            return statistics
        if record.rows[key] == self._unevaluated_rows and statistics is not None:
            return statistics

        # A study that is stopped in a repeated round evaluates that round's base model, and must be able to end.
        if is_final_evaluation(order) and statistics is not None:
            return statistics
        # An extension sends this model's first update. Only its metrics would be a second result.
        if statistics is not None and statistics.is_final:
            return SentStatistics(samples=statistics.samples, counts=Counts.empty_for(order).encode())

        name = order.study.name
        raise OperatorError(
            f"the data {order.study.task.data} has changed since this site sent a result for the same model, and a "
            "second result would reveal the changed rows",
            remedy=f"restore the data for this round, or run p2pfl-node study stop {name} and start a study with "
            f'initial = "study:{name}"',
        )

    def has_result(self, order: WorkOrder) -> bool:
        return _order_key(order) in self._load(order).rows

    def has_new_rows(self, order: WorkOrder) -> bool:
        """Return whether the study's latest result was computed from other rows."""
        recorded = self._load(order).rows.values()
        return next(reversed(recorded), self._rows) not in (self._rows, self._unevaluated_rows)

    def add(self, order: WorkOrder, statistics: SentStatistics) -> None:
        """Record a result durably. Call this before it leaves the trainer."""
        earlier = self._load(order)
        rows = earlier.rows
        key = _order_key(order)
        is_latest = key == next(reversed(rows), None)
        extends_study = is_latest and earlier.latest is not None and earlier.latest.is_final and not statistics.is_final
        if key in rows and not extends_study:
            return

        has_other_rows = rows.get(key, self._rows) != self._rows
        rows[key] = self._unevaluated_rows if has_other_rows else self._rows
        if len(rows) > MAX_ROUNDS:
            del rows[next(iter(rows))]

        record = _Record(started_at=order.started_at, rows=rows, latest=statistics)
        prepare_directory(self._path.parent)
        write_checksummed(self._path, _MAGIC, msgspec.msgpack.encode(record))

    def _load(self, order: WorkOrder) -> _Record:
        empty = _Record(started_at=order.started_at)
        record = read_or_default(empty, self._path, _MAGIC, _decoder.decode)
        return record if record.started_at == order.started_at else empty


def is_final_evaluation(order: WorkOrder) -> bool:
    """Return whether an order ends its study. A site that only validates also evaluates in the training rounds."""
    return order.kind == FINAL_EVALUATION and not order.study_round


def _order_key(order: WorkOrder) -> bytes:
    """Return one key for training and evaluation, because both send the base model's metrics."""
    is_statistics = order.kind == STATISTICS_ROUND
    return _key(f"{order.base} {is_statistics}")


def _key(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:_KEY_BYTES]


def merge_sent_results(target: Path, other: Path) -> None:
    """Add another copy of a study's record to ``target``. Of two starts, the later one stays. Raises StateError."""
    added = read_or_default(None, other, _MAGIC, _decoder.decode)
    if added is None:
        return

    record = read_or_default(added, target, _MAGIC, _decoder.decode)
    if added.started_at > record.started_at:
        record = added
    elif added.started_at == record.started_at and added.rows.keys() - record.rows.keys():
        earlier = {key: rows for key, rows in record.rows.items() if key not in added.rows}
        record = _Record(started_at=added.started_at, rows=earlier | added.rows, latest=added.latest)
    write_checksummed(target, _MAGIC, msgspec.msgpack.encode(record))
