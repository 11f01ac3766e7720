"""Durable storage of a site's local layers (``Task.local_layers``). Only the trainer writes these files.

local-layers/STUDY_DIGEST/index            which layers belong to which global model
local-layers/STUDY_DIGEST/DIGEST.layers    the layers after one round of training

A global model gets the layers that this site had trained when it first received that model, and keeps them. A repeated
round, a rollback and an export therefore use the layers that fit the model.
"""

import contextlib
import hashlib
import logging
import re
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.aggregation.serialization import network_arrays
from appliance.common.ids import Digest, compute_digest
from appliance.protocol.study import Study
from appliance.system.checksummed import Absent, read_checksummed, write_checksummed
from appliance.system.files import prepare_directory, quarantine, read_if_exists, remove_durably, write_atomically
from appliance.system.own_files import find_own_files, remove_own_files

LOCAL_LAYERS_DIR = "local-layers"
"""Relative to the trainer's state directory."""
MIN_VERSIONS = 3
MAX_VERSIONS = 1000
MAX_BYTES = 2**30
"""A study keeps the layers of its most recently used models: as many as fit in ``MAX_BYTES``, within these bounds."""
DELETION_GRACE_S = 60.0
"""How long a study must be absent from the node's list. A node that has lost its disk recovers the list meanwhile."""

_MAGIC = b"p2pfl-node local layers 1\n"
_UNTRAINED = ""
_HEX_DIGEST = "[0-9a-f]{64}"
_LAYERS_FILE = rf"{_HEX_DIGEST}\.layers"

log = logging.getLogger(__name__)


class _Index(Struct, forbid_unknown_fields=True):
    """Records which layers belong to which global model.

    Attributes:
        data: the name of the dataset on which the layers were trained.
        models: the digest of the layers by ``model_key``, most recently used last.
        base: the key of the model that was used last.
        latest: the digest of the layers that were trained from ``base``; until then, of the layers that belong to
            ``base``. The next new model gets these layers.
    """

    data: str
    models: dict[str, str] = {}
    base: str = ""
    latest: str = _UNTRAINED


def model_key(model: bytes, without: Collection[str] = ()) -> str:
    """Identify a model by its weights alone: as another study's initial model, it has a different header."""
    hasher = hashlib.sha256()
    for name, values in network_arrays(model).items():
        if name not in without:
            hasher.update(values.reshape(-1).data)
    return hasher.hexdigest()


class LocalLayerStore:
    """The local layers of one study. Methods raise StateError.

    Attributes:
        has_initial_model: whether the study starts from a given model, for which another study may have the layers.
    """

    def __init__(self, trainer_dir: Path, study: Study) -> None:
        """Nothing is created in ``trainer_dir`` until the first write."""
        self._directory = trainer_dir / LOCAL_LAYERS_DIR / _hex(study.first_digest)
        self._data = study.task.data
        self.has_initial_model = study.initial is not None

    def get(self, model: str) -> bytes | None:
        """Return the trained layers that belong to the model with this ``model_key``; None if there are none."""
        index = self._read_index(self._directory)
        digest = index.models.get(model, _UNTRAINED)
        return _read_layers(self._directory, digest)

    def assign(self, model: str, origin: str = "") -> bytes | None:
        """Record a round's base model, and return its trained layers or None. A new model gets the latest layers.

        Args:
            model: the base model's ``model_key``.
            origin: the key that the model has in the study that ``initial`` names; "" if the key is the same.
        """
        index = self._read_index(self._directory)
        digest = index.models.pop(model, index.latest)
        content = _read_layers(self._directory, digest)
        if content is None and digest != _UNTRAINED:
            log.warning("the local layers of this model are missing or corrupt; training them again")

        if content is None and self.has_initial_model:
            content = self._find_in_other_studies(origin or model)
            if content:
                digest = self._write_layers(content)
        if content is None:
            digest = _UNTRAINED

        index.models[model] = digest
        if index.base != model:
            index.base = model
            index.latest = digest
        layer_bytes = 0 if content is None else len(content)
        self._write_index(index, layer_bytes)
        return content

    def save(self, content: bytes) -> None:
        """Store the layers that were trained from the model of the last call of ``assign``."""
        index = self._read_index(self._directory)
        index.latest = self._write_layers(content)
        self._write_index(index, len(content))

    def _find_in_other_studies(self, model: str) -> bytes | None:
        """Return the layers that any study on the same dataset has for a model; None if no study has them."""
        for directory in _study_directories(self._directory.parent):
            index = self._read_index(directory)
            if index.data != self._data:
                continue
            digest = index.models.get(model, _UNTRAINED)
            if content := _read_layers(directory, digest):
                return content
        return None

    def _read_index(self, directory: Path) -> _Index:
        decode = msgspec.msgpack.Decoder(_Index).decode
        index = read_checksummed(directory / "index", _MAGIC, decode, related=directory.glob("*.layers"))
        if isinstance(index, Absent):
            log.warning("%s", index.reason)
        return index if isinstance(index, _Index) else _Index(data=self._data)

    def _write_index(self, index: _Index, layer_bytes: int) -> None:
        """Store the index without its oldest models, and remove unused layers. One version takes ``layer_bytes``."""
        fitting_versions = MAX_BYTES // max(layer_bytes, 1)
        limit = min(max(fitting_versions, MIN_VERSIONS), MAX_VERSIONS)
        oldest_first = list(index.models.items())
        index.models = dict(oldest_first[-limit:])

        self._prepare()
        write_checksummed(self._directory / "index", _MAGIC, msgspec.msgpack.encode(index))

        in_use = {_hex(digest) for digest in (*index.models.values(), index.latest)}
        for path in find_own_files(self._directory, _LAYERS_FILE):
            if path.stem not in in_use:
                remove_durably(path)

    def _write_layers(self, content: bytes) -> Digest:
        digest = compute_digest(content)
        self._prepare()
        write_atomically(self._directory / f"{_hex(digest)}.layers", content)
        return digest

    def _prepare(self) -> None:
        prepare_directory(self._directory.parent)
        prepare_directory(self._directory)


def _read_layers(directory: Path, digest: str) -> bytes | None:
    """Return the layers with this digest; None if they are untrained, missing or corrupt."""
    if digest == _UNTRAINED:
        return None

    path = directory / f"{_hex(digest)}.layers"
    content = read_if_exists(path)
    if content is not None and compute_digest(content) != digest:
        quarantine(path)
        return None
    return content


def _study_directories(parent: Path) -> list[Path]:
    return sorted(path for path in parent.glob("*/") if re.fullmatch(_HEX_DIGEST, path.name))


def _hex(digest: str) -> str:
    return digest.removeprefix("sha256:")


class LocalLayerPruner:
    """Deletes the local layers of deleted studies, after a grace period."""

    def __init__(self, trainer_dir: Path) -> None:
        self._directory = trainer_dir / LOCAL_LAYERS_DIR
        self._missing_since: dict[Path, float] = {}

    def prune(self, studies: Collection[Digest], now: float) -> None:
        """``studies`` are the first digests of all studies that the node knows; ``now`` is monotonic."""
        known = set(map(_hex, studies))
        deleted = [path for path in _study_directories(self._directory) if path.name not in known]
        self._missing_since = {path: self._missing_since.get(path, now) for path in deleted}

        for path, since in self._missing_since.items():
            if now < since + DELETION_GRACE_S:
                continue
            with contextlib.suppress(OSError):  # the next call tries again
                has_removed = remove_own_files(path, f"index|{_LAYERS_FILE}")
                if has_removed:
                    log.info("removed the local layers of a deleted study (sha256:%s)", path.name)
