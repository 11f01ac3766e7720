"""Stores the residuals of regression models on this site's validation set, for the console."""

import threading
from pathlib import Path

import msgspec

from appliance.common.ids import Digest, StudyName
from appliance.protocol.model_metadata import ResidualBin, Residuals
from appliance.system.checksummed import read_or_default, write_checksummed

MAX_STUDIES = 20
MAX_MODELS_PER_STUDY = 50

BinsByModel = dict[Digest, tuple[ResidualBin, ...]]
_decoder = msgspec.msgpack.Decoder(dict[StudyName, BinsByModel])


class ResidualStore:
    """A thread-safe store of the residuals of the latest models of the latest studies."""

    _MAGIC = b"p2pfl-node residuals 1\n"

    def __init__(self, path: Path) -> None:
        """Load the store from the file at ``path``. Raises StateError."""
        self._path = path
        self._lock = threading.Lock()
        self._studies: dict[StudyName, BinsByModel] = read_or_default({}, path, self._MAGIC, _decoder.decode)

    def get(self, study: StudyName) -> BinsByModel:
        """Return the residuals of a study's models, oldest first; empty if the study has none."""
        return self._studies.get(study, {})

    def add(self, study: StudyName, residuals: Residuals) -> None:
        """Record a model's residuals durably. Raises StateError."""
        with self._lock:
            models = [(model, bins) for model, bins in self.get(study).items() if model != residuals.model]
            models.append((residuals.model, residuals.bins))
            newest_models = dict(models[-MAX_MODELS_PER_STUDY:])

            studies = [(name, by_model) for name, by_model in self._studies.items() if name != study]
            studies.append((study, newest_models))
            self._studies = dict(studies[-MAX_STUDIES:])

            write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(self._studies))
