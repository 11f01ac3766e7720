"""Encodes the kept update as a round takes it, and keeps the residual for the next one (error feedback)."""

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
    """The update that was encoded last, for which leader, and its residual."""

    update_id: bytes
    study: StudyName
    key_id: bytes
    lost: Arrays
    layout: ModelLayout


class UpdateEncoder:
    """One node's encoding. Safe to use from several threads.

    The residual on disk changes at one moment only: when a round is committed with this node's update. Until then the
    same update has the same values for every leader, whatever dies in between. An update that was refused or came too
    late leaves no trace. An update counts as not accepted if its receipt never came.

    A residual that can't be used keeps no node from training: the log says so, and one round is a little less exact.
    """

    def __init__(self, models: ModelStore, residuals: ResidualStore) -> None:
        self._models = models
        self._residuals = residuals
        self._lock = threading.Lock()
        self._sealed: _Sealed | None = None

    def encode(self, update: PendingUpdate, encoding: Encoding, announcement: LeaderKeyAnnouncement) -> memoryview:
        """Return the bytes of an update for the leader that announced this key.

        Raises:
            ApplianceError: the base model is not here; StateError: it can't be read.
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
        """The leader with this key has accepted an update: store its residual, beside the one that is in force."""
        with self._lock:
            sealed = self._sealed
            if sealed is None or (sealed.update_id, sealed.key_id) != (update_id, key_id):
                return
            lost = memoryview(serialise(sealed.lost, sealed.layout))
            residual = Residual(update_id, sealed.study, key_id, lost)
            try:
                self._residuals.put_next(residual)
            except StateError as error:
                log.warning("what the update lost by its encoding can't be kept: %s", error)

    def settle(self, update_id: bytes, key_id: bytes) -> None:
        """A round is committed with the updates under a leader's key. If this one counted, its residual is in force."""
        with self._lock:
            self._sealed = None
            try:
                found = self._residuals.settle(update_id, key_id)
            except StateError as error:
                log.warning("what the update lost by its encoding can't be kept: %s", error)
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
                    raise RemoteError("another study's data is in it")
                return parse_update(found.weights, layout)
            except RemoteError as error:
                log.info("the residual of earlier updates is of no use and is dropped: %s", error.reason)
                self._residuals.drop()
        except StateError as error:
            log.warning("the residual of earlier updates is left out: %s", error)
        return None
