"""Storage of a site's local models. Only the trainer reads and writes these files.

own/STUDY.json           metadata of the local model, and the ensemble weights for each global model
own/STUDY.safetensors    the local model
own/STUDY.trying         exists during local-only training, and counts the attempts that crashed the process
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

from appliance.common.ids import Digest, StudyName, digest_of
from appliance.common.study import Study
from appliance.storage.files import open_folder, read_if_there, remove_durably, set_aside, state_error, write_atomically
from appliance.trainer.personalization.ensemble_weights import EnsembleWeights

FOLDER = "own"
"""Relative to the trainer's state directory."""
ModelKind = Literal["network", "trees"]


class LocalModelRecord(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Metadata of a study's local model.

    Attributes:
        study: the study that the model belongs to.
        rows: the digest of the data last used for training; None before the first training.
        model: the digest of the local model; None until the first training has finished.
        kind: the model type.
        why: the reason why there is no local model, or empty.
        parts: the ensemble weights for each global model, by that model's digest.
        waiting: the global models queued for comparison, newest last.
    """

    study: Study
    rows: Digest | None = None
    model: Digest | None = None
    kind: ModelKind = "network"
    why: str = ""
    parts: dict[Digest, EnsembleWeights] = {}
    waiting: tuple[Digest, ...] = ()


class LocalModelStore:
    """The local models and records of all studies. Methods raise StateError."""

    def __init__(self, trainers: Path) -> None:
        """Nothing is created in ``trainer_dir`` until the first write."""
        self._folder = trainers / FOLDER

    def get(self, study: StudyName) -> LocalModelRecord | None:
        """Return a study's record, or None. A corrupt file is quarantined."""
        path = self._path(study, "json")
        content = read_if_there(path)
        try:
            return None if content is None else msgspec.json.decode(content, type=LocalModelRecord)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            set_aside(path)
            return None

    def put(self, own: LocalModelRecord) -> None:
        """Write a record durably."""
        open_folder(self._folder)
        write_atomically(self._path(own.study.name, "json"), msgspec.json.encode(own))

    def model(self, own: LocalModelRecord) -> bytes | None:
        """Return the local model, or None if its file is missing or corrupt."""
        content = read_if_there(self._path(own.study.name, "safetensors"))
        return None if content is None or digest_of(content) != own.model else content

    def put_model(self, study: StudyName, content: bytes) -> Digest:
        """Durably replace a study's local model, and return its digest."""
        open_folder(self._folder)
        write_atomically(self._path(study, "safetensors"), content)
        return digest_of(content)

    def studies(self) -> Mapping[StudyName, LocalModelRecord]:
        """Return the records of all studies."""
        names = [path.name.removesuffix(".json") for path in sorted(self._folder.glob("*.json"))]
        return {name: own for name in names if (own := self.get(name)) is not None}

    def remove(self, study: StudyName) -> None:
        """Remove all files of a study."""
        for ending in ("safetensors", "trying", "json"):
            remove_durably(self._path(study, ending))

    # --- crash detection ---------------------------------------------------------------------------------------------

    def begins(self, study: StudyName) -> int:
        """Record the start of local-only training; return the number of earlier attempts that crashed the process."""
        path = self._path(study, "trying")
        text = read_if_there(path) or b""
        before = int(text) if text.isdigit() else 0
        open_folder(self._folder)
        try:
            path.write_text(str(before + 1))  # not durable: it counts crashes of this process, not power losses
        except OSError as error:
            raise state_error("write", path, error) from error
        return before

    def ends(self, study: StudyName) -> None:
        """Record that local-only training stopped without a crash."""
        self._path(study, "trying").unlink(missing_ok=True)

    def _path(self, study: StudyName, ending: str) -> Path:
        return self._folder / f"{study}.{ending}"
