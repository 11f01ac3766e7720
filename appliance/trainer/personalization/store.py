"""Storage of a site's local models. Only the trainer reads and writes these files.

own/STUDY.json           metadata of the local model, and the ensemble weights for each global model
own/STUDY.checks         which of those weights were checked against the global model, and the rejected versions
own/STUDY.safetensors    the local model, or a script's own model
own/STUDY.logits         its cross-fitted validation logits
own/STUDY.trying         exists during local-only training, and counts the attempts that crashed the process
own/learning/            the unfinished local-only training of a small model
own/STUDY.learning/      the unfinished training of a large model, which must survive the studies that interrupt it
own/replaced/            the files of release 0.2, until the retrained model has been compared with all versions
"""

import contextlib
import hashlib
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.ids import Digest, StudyName, compute_digest
from appliance.protocol.study import Study
from appliance.system.files import (
    fsync_directory,
    prepare_directory,
    quarantine,
    read_if_exists,
    remove_durably,
    state_errors,
    write_atomically,
)
from appliance.system.own_files import remove_own_files

LOCAL_MODELS_DIR = "own"
"""Relative to the trainer's state directory."""
ModelKind = Literal["network", "trees"]
_T = TypeVar("_T")


class EnsembleWeights(Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters that combine the logits of both models into one prediction.

    Attributes:
        share: the ensemble weight of the local model's probabilities, in [0, 1].
        offset: a per-class bias for the global model's logits, which corrects for label shift.
    """

    share: float
    offset: list[float]


class LocalModelRecord(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Metadata of a study's local model.

    Attributes:
        study: the study that the model belongs to.
        rows: the digest of the training and validation sets last used; None before the first training.
        model: the digest of the local model; None until the first training has finished.
        kind: whether the local model is the study's neural network or gradient-boosted trees.
        why: the reason why there is no local model, or empty.
        parts: the ensemble weights for each global model, by that model's digest.
        waiting: the digests of the global models that are queued for comparison with the local model, newest last.
        rejected: the reason why a global model is used without the local model, by that model's digest.
        logits: the digest of the local model's cross-fitted validation logits; None if the task has no ensemble.
        is_outdated: whether release 0.2 or earlier wrote ``model`` and ``parts``. These releases ignored the study's
            loss and schedule, so the model and its weights are replaced.
    """

    study: Study
    rows: Digest | None = None
    model: Digest | None = None
    kind: ModelKind = "network"
    why: str = ""
    parts: dict[Digest, EnsembleWeights] = {}
    waiting: tuple[Digest, ...] = ()
    rejected: dict[Digest, str] = {}
    logits: Digest | None = None
    is_outdated: bool = False

    @property
    def global_digests(self) -> tuple[Digest, ...]:
        """All global models that were compared or are queued, each once."""
        digests = (*self.rejected, *self.parts, *self.waiting)
        return tuple(dict.fromkeys(digests))


class _Checks(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The second file of a record. A stored model without one is of release 0.2, and counts as outdated.

    Release 0.8 reads the same two files, so both are still written.
    """

    model: Digest | None
    parts: dict[Digest, EnsembleWeights]
    rejected: dict[Digest, str]
    logits: Digest | None
    is_outdated: bool


class LocalModelStore:
    """The local models and records of all studies. Methods raise StateError."""

    def __init__(self, trainer_dir: Path, name: str = LOCAL_MODELS_DIR) -> None:
        """Nothing is created in ``trainer_dir`` until the first write."""
        self._directory = trainer_dir / name

    @property
    def replaced(self) -> "LocalModelStore":
        """The store of outdated local models. Each predicts for the versions that its replacement has not compared."""
        return LocalModelStore(self._directory, "replaced")

    def retain_outdated(self, record: LocalModelRecord) -> None:
        """Copy an outdated local model to ``replaced``, before it is overwritten."""
        if not record.is_outdated:
            return
        content = self.get_model(record)
        if content is not None:
            self.replaced.put_model(record.study.name, content)
            self.replaced.put(record)

    def _remove_replaced(self, study: StudyName) -> None:
        if self.replaced._path(study, "safetensors").exists():
            self.replaced.remove(study)

    def get(self, study: StudyName) -> LocalModelRecord | None:
        """Return a study's record, or None. A corrupt file is quarantined.

        In the record of an earlier release, all global models are queued again.
        """
        record = self._read(study, "json", LocalModelRecord)
        if record is None or record.model is None:
            return record

        checks = self._read(study, "checks", _Checks)
        if checks is None or checks.model != record.model:
            return replace(record, waiting=record.global_digests, is_outdated=True)
        return replace(
            record,
            parts=checks.parts,
            rejected=checks.rejected,
            logits=checks.logits,
            is_outdated=checks.is_outdated,
        )

    def put(self, record: LocalModelRecord) -> None:
        """Write a record durably."""
        prepare_directory(self._directory)
        checks = _Checks(
            model=record.model,
            parts=record.parts,
            rejected=record.rejected,
            logits=record.logits,
            is_outdated=record.is_outdated,
        )
        path = self._path(record.study.name, "checks")
        content = msgspec.json.encode(checks)
        if record.model is not None and content != read_if_exists(path):
            write_atomically(path, content)

        released_fields = replace(record, rejected={}, logits=None, is_outdated=False)
        write_atomically(self._path(record.study.name, "json"), msgspec.json.encode(released_fields))

        if not record.waiting:
            self._remove_replaced(record.study.name)

    def _read(self, study: StudyName, suffix: str, struct: type[_T]) -> _T | None:
        """Decode a study's JSON file; return None if it is missing or corrupt. A corrupt file is quarantined."""
        path = self._path(study, suffix)
        content = read_if_exists(path)
        if content is None:
            return None

        try:
            return msgspec.json.decode(content, type=struct)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            quarantine(path)
            return None

    def get_model(self, record: LocalModelRecord) -> bytes | None:
        """Return the local model, or None if its file is missing or corrupt."""
        return self._read_verified(record.study.name, "safetensors", record.model)

    def put_model(self, study: StudyName, content: bytes) -> Digest:
        """Durably replace a study's local model, and return its digest."""
        return self._write(study, "safetensors", content)

    def adopt_model(self, study: Study, path: Path) -> None:
        """Move a script's own model here, without holding it in memory."""
        with state_errors("read", path), path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        self.put(LocalModelRecord(study=study, model=f"sha256:{digest}"))

        target = self._path(study.name, "safetensors")
        with state_errors("write", target):
            shutil.move(path, target)
        fsync_directory(self._directory)

    def get_logits(self, record: LocalModelRecord) -> bytes | None:
        """Return the local model's cross-fitted validation logits, or None if their file is missing or corrupt."""
        return self._read_verified(record.study.name, "logits", record.logits)

    def put_logits(self, study: StudyName, content: bytes) -> Digest:
        """Durably replace the local model's cross-fitted validation logits, and return their digest."""
        return self._write(study, "logits", content)

    def _read_verified(self, study: StudyName, suffix: str, digest: Digest | None) -> bytes | None:
        content = read_if_exists(self._path(study, suffix))
        if content is None or compute_digest(content) != digest:
            return None
        return content

    def _write(self, study: StudyName, suffix: str, content: bytes) -> Digest:
        prepare_directory(self._directory)
        write_atomically(self._path(study, suffix), content)
        return compute_digest(content)

    def records(self) -> Mapping[StudyName, LocalModelRecord]:
        """Return the records of all studies."""
        records = {}
        for path in sorted(self._directory.glob("*.json")):
            name = path.name.removesuffix(".json")
            record = self.get(name)
            if record is not None:
                records[name] = record
        return records

    def training_dir(self, study: StudyName, *, is_large: bool) -> Path:
        """Return the directory for a study's unfinished local-only training."""
        if is_large:
            return self._path(study, "learning")
        return self._directory / "learning"

    def remove(self, study: StudyName) -> None:
        """Remove all files of a study."""
        self._remove_replaced(study)
        with contextlib.suppress(OSError):
            remove_own_files(self.training_dir(study, is_large=True), r"checkpoint|progress|best\.safetensors")
        for suffix in ("safetensors", "logits", "checks", "trying", "json"):
            remove_durably(self._path(study, suffix))

    # --- crash detection ---------------------------------------------------------------------------------------------

    def begin_attempt(self, study: StudyName) -> int:
        """Record the start of local-only training; return the number of earlier attempts that crashed the process."""
        path = self._path(study, "trying")
        text = read_if_exists(path) or b""
        crashes = int(text) if text.isdigit() else 0

        prepare_directory(self._directory)
        with state_errors("write", path):
            path.write_text(str(crashes + 1))  # not durable: it counts crashes of this process, not power losses
        return crashes

    def end_attempt(self, study: StudyName) -> None:
        """Record that local-only training stopped without a crash."""
        self._path(study, "trying").unlink(missing_ok=True)

    def _path(self, study: StudyName, suffix: str) -> Path:
        return self._directory / f"{study}.{suffix}"
