"""Compresses the pending update, and adds its compression error (the residual) to the next one: error feedback."""

import logging
import threading
from collections.abc import Collection
from dataclasses import dataclass

from appliance.aggregation.serialization import Arrays, parse, parse_model, serialize
from appliance.aggregation.update_validation import parse_update
from appliance.aggregation.withheld_buffers import read_aggregated_layout
from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import StudyName
from appliance.federation.sealed.compression import encode
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import PendingUpdate, Residual, ResidualStore
from appliance.protocol.messages import LeaderKeyAnnouncement
from appliance.protocol.model_metadata import Encoding, ModelLayout

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _LastEncoding:
    """The residual of an update's latest encoding, and the aggregator key that it was encoded for."""

    study: StudyName
    key_id: bytes
    residual: Arrays
    layout: ModelLayout


class UpdateEncoder:
    """Encodes a node's updates and manages their residuals. Thread-safe.

    A study's residual changes only when a round that includes this node's update is committed. Until then, an update
    encodes to the same values for every aggregator, even across crashes. A rejected or late update leaves the residual
    unchanged, and so does an update whose receipt never arrived.

    An unusable residual does not block training. It is logged, and makes one round slightly less accurate.
    """

    def __init__(self, models: ModelStore, residuals: ResidualStore) -> None:
        self._models = models
        self._residuals = residuals
        self._lock = threading.Lock()
        self._encodings: dict[bytes, _LastEncoding] = {}
        """By update id."""

    def encode(self, update: PendingUpdate, encoding: Encoding, announcement: LeaderKeyAnnouncement) -> memoryview:
        """Encode an update for the aggregator that announced this key.

        Raises:
            ApplianceError: the base model is missing.
            StateError: the base model cannot be read.
        """
        if encoding == "float32":
            return update.weights

        content = self._models.require(update.base, "the base model")
        layout = read_aggregated_layout(content)
        base = parse_model(content, layout)

        with self._lock:
            weights = parse(update.weights, layout)
            encoded, residual = encode(
                weights, base, layout, encoding, residual=self._load_residual(update.study, layout)
            )
            if residual is not None:
                self._encodings[update.update_id] = _LastEncoding(
                    study=update.study, key_id=announcement.key_id, residual=residual, layout=layout
                )
        return memoryview(encoded)

    def stage_residual(self, update_id: bytes, key_id: bytes) -> None:
        """Store an accepted update's residual as tentative. ``commit_residual`` later activates or discards it."""
        with self._lock:
            last = self._encodings.get(update_id)
            if last is None or last.key_id != key_id:
                return

            content = memoryview(serialize(last.residual, last.layout))
            residual = Residual(update_id=update_id, study=last.study, key_id=key_id, weights=content)
            try:
                self._residuals.put_next(residual)
            except StateError as error:
                log.warning("can't store the update's compression residual: %s", error)

    def commit_residual(self, update_id: bytes, key_id: bytes) -> None:
        """Handle a committed round: activate the staged residual if this update was accepted under ``key_id``."""
        with self._lock:
            self._encodings.pop(update_id, None)
            try:
                self._residuals.resolve_next(update_id, key_id)
            except StateError as error:
                log.warning("can't store the update's compression residual: %s", error)

    def retain(self, studies: Collection[StudyName]) -> None:
        """Remove the residuals of all other studies. Raises StateError."""
        with self._lock:
            self._encodings = {id_: last for id_, last in self._encodings.items() if last.study in studies}
            self._residuals.retain(studies)

    def _load_residual(self, study: StudyName, layout: ModelLayout) -> Arrays | None:
        """Return the study's residual; None if there is none, or it is unusable."""
        try:
            stored = self._residuals.get(study)
            if stored is None:
                return None

            try:
                return parse_update(stored.weights, layout)
            except RemoteError as error:
                log.info("discarding the unusable compression residual: %s", error.reason)
                self._residuals.clear(study)
        except StateError as error:
            log.warning("ignoring the compression residual: %s", error)
        return None
