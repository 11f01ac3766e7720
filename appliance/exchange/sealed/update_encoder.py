"""Compresses the pending update, and carries its residual over to the next round (error feedback)."""

import logging
import threading
from dataclasses import dataclass

from appliance.aggregation.compression import encode
from appliance.aggregation.serialization import Arrays, network_in, parse, parse_model, serialise
from appliance.aggregation.update_validation import parse_update
from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import StudyName
from appliance.common.model_metadata import Encoding, ModelLayout
from appliance.protocol.messages import LeaderKeyAnnouncement
from appliance.storage.checksummed import Absent
from appliance.storage.models import ModelStore, PendingUpdate, Residual, ResidualStore

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Sealed:
    """The residual of the most recently encoded update, and the aggregator key that it was encoded for."""

    update_id: bytes
    study: StudyName
    key_id: bytes
    lost: Arrays
    layout: ModelLayout


class UpdateEncoder:
    """Encodes a node's updates and manages their residuals. Thread-safe.

    The active residual changes only when a round that includes this node's update is committed. Until then, an update
    encodes to the same values for every aggregator, even across crashes. A rejected or late update leaves the residual
    unchanged, and so does one whose receipt never arrived.

    An unusable residual does not block training. It is logged, and makes one round slightly less accurate.
    """

    def __init__(self, models: ModelStore, residuals: ResidualStore) -> None:
        self._models = models
        self._residuals = residuals
        self._lock = threading.Lock()
        self._sealed: _Sealed | None = None

    def encode(self, update: PendingUpdate, encoding: Encoding, announcement: LeaderKeyAnnouncement) -> memoryview:
        """Encode an update for the aggregator that announced this key.

        Raises:
            ApplianceError: the base model is missing.
            StateError: the base model cannot be read.
        """
        if encoding == "float32":
            return update.weights
        content = self._models.need(update.base, "the base model")
        layout = network_in(content)
        base = parse_model(content, layout)
        with self._lock:
            weights = parse(update.weights, layout)
            content, lost = encode(weights, base, layout, encoding, self._residual(update.study, layout))
            if lost is not None:
                self._sealed = _Sealed(update.update_id, update.study, announcement.key_id, lost, layout)
        return memoryview(content)

    def accepted(self, update_id: bytes, key_id: bytes) -> None:
        """Stage the residual of an update that the aggregator has accepted, next to the active residual."""
        with self._lock:
            sealed = self._sealed
            if sealed is None or (sealed.update_id, sealed.key_id) != (update_id, key_id):
                return
            lost = memoryview(serialise(sealed.lost, sealed.layout))
            residual = Residual(update_id, sealed.study, key_id, lost)
            try:
                self._residuals.put_next(residual)
            except StateError as error:
                log.warning("can't store the update's compression residual: %s", error)

    def settle(self, update_id: bytes, key_id: bytes) -> None:
        """Handle a committed round: activate the staged residual if this update was accepted under ``key_id``."""
        with self._lock:
            self._sealed = None
            try:
                found = self._residuals.settle(update_id, key_id)
            except StateError as error:
                log.warning("can't store the update's compression residual: %s", error)
            else:
                if found is not None:
                    log.warning("%s", found.reason)

    def _residual(self, study: StudyName, layout: ModelLayout) -> Arrays | None:
        try:
            found = self._residuals.get()
            if isinstance(found, Absent):
                if found.damaged:
                    log.warning("%s", found.reason)
                return None
            try:
                if found.study != study:
                    raise RemoteError("it belongs to another study")
                return parse_update(found.weights, layout)
            except RemoteError as error:
                log.info("discarding the unusable compression residual: %s", error.reason)
                self._residuals.drop()
        except StateError as error:
            log.warning("ignoring the compression residual: %s", error)
        return None
