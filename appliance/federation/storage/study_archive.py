"""The studies that a site of a consortium keeps after another member has deleted them or rolled them back.

Each has a directory ``NAME@INDEX`` with its models, and the file ``study``, which is written last. Removing it leaves
the empty file ``NAME@INDEX.removed``, so that a replay of the log does not archive it again. Its evidence stays in the
evidence store.
"""

import os
import re
from pathlib import Path
from typing import NamedTuple

import msgspec

from appliance.common.ids import Digest, NodeName, StudyName
from appliance.common.zero_copy import read_chunks
from appliance.federation.storage.models import ModelStore
from appliance.federation.studies.archival import ArchivedStudy
from appliance.federation.studies.state import StudyState
from appliance.federation.studies.state_machine import Studies
from appliance.system.checksummed import Absent, read_or_default, write_checksummed
from appliance.system.files import fsync_directory, prepare_directory, state_errors, write_atomically
from appliance.system.own_files import remove_own_files

_STUDY_MAGIC = b"p2pfl-node archived study 1\n"
_SINCE_MAGIC = b"p2pfl-node archive since 1\n"
_KEY = re.compile(r".+@\d+")
_OWN_FILES = r"study|[0-9a-f]{64}\.safetensors"
_study_decoder = msgspec.msgpack.Decoder(ArchivedStudy)
_since_decoder = msgspec.msgpack.Decoder(int)


class ArchiveItem(NamedTuple):
    """An archived study with its models. ``key`` is ``NAME@INDEX``, which no study's name can equal."""

    key: str
    record: ArchivedStudy
    state: StudyState
    models: ModelStore


class StudyArchive:
    """A directory of archived studies. It writes nothing before ``enable``. Raises StateError."""

    def __init__(self, directory: Path, node: NodeName, models: ModelStore) -> None:
        self._directory, self._node, self._models = directory, node, models
        self._since: int | None = read_or_default(None, directory / "since", _SINCE_MAGIC, _since_decoder.decode)
        self._items: dict[str, ArchiveItem] = {}
        for path in filter(Path.is_dir, sorted(directory.glob("*@*"))):
            if not _KEY.fullmatch(path.name):
                continue
            if self._tombstone(path.name).exists() or not any(path.glob("study*")):  # interrupted by a crash
                self.delete_files(path.name)
            elif record := read_or_default(None, path / "study", _STUDY_MAGIC, _study_decoder.decode):
                self._items[path.name] = ArchiveItem(path.name, record, record.saved.to_state(), ModelStore(path))

    def enable(self, index: int) -> None:
        """Archive the changes after this log index, unless that has begun earlier.

        The log may still have deletions from before an upgrade or a migration. They were final, and must stay so.
        """
        if self._since is None or index < self._since:  # or the log was replaced by a shorter one
            prepare_directory(self._directory)
            write_checksummed(self._directory / "since", _SINCE_MAGIC, msgspec.msgpack.encode(index))
            self._since = index

    def add(self, record: ArchivedStudy) -> bool:
        """Archive a study durably and return True, unless this site asked for the change or has nothing of it."""
        key = record.key
        if self._since is None or record.index <= self._since or record.by == self._node:
            return False
        if key in self._items or self._tombstone(key).exists():
            return False
        state = record.saved.to_state()
        digests = self._select_models(state)
        if not digests and self._node not in state.approvals:
            return False  # such as a study that ended before this site joined
        path = self._directory / key
        models = ModelStore(path)
        for digest in digests.union([state.initial.bundle] if state.initial.bundle else ()):
            self._copy_model(digest, models)
        fsync_directory(path)
        write_checksummed(path / "study", _STUDY_MAGIC, msgspec.msgpack.encode(record))
        self._items[key] = ArchiveItem(key, record, state, models)
        return True

    def keep_all_models(self, directory: Path) -> None:
        """Copy every stored model into a directory, because nothing says which of them to archive."""
        target = ModelStore(directory)
        for digest in self._models.digests():
            self._copy_model(digest, target)
        fsync_directory(directory)

    def _select_models(self, state: StudyState) -> set[Digest]:
        """Return the best model, or else the newest. A node that was away and lacks it keeps all that it has."""
        lineage = state.lineage
        wanted = lineage.head if lineage.best is None else lineage.best[0]
        if wanted is not None and self._models.has(wanted.digest):
            return {wanted.digest}
        versions = lineage.models if state.study.kind.has_model else ()
        return {model.digest for model in versions} & self._models.digests()

    def _copy_model(self, digest: Digest, target: ModelStore) -> None:
        try:
            os.link(self._models.path(digest), target.path(digest))  # needs neither time nor space
        except OSError:
            if not target.has(digest) and not isinstance(content := self._models.open(digest), Absent):
                target.put_chunks(read_chunks(content), len(content))

    def by_name(self, studies: Studies) -> dict[str, ArchiveItem]:
        """Return the archived studies by the names that operators use, oldest first.

        That is the study's name, or else its key if a study of the cluster or a newer archived one has this name.
        """
        items = sorted(self._items.values(), key=lambda item: item.record.index)
        newest: dict[StudyName, str] = {item.state.study.name: item.key for item in items}
        names = {key: name for name, key in newest.items() if name not in studies.by_name}
        return {names.get(item.key, item.key): item for item in items}

    def find(self, name: str, studies: Studies) -> ArchiveItem | None:
        """Return an archived study by its name in ``by_name``."""
        return self.by_name(studies).get(name)

    def remove(self, key: str) -> None:
        """Remove a study durably. Call ``delete_files`` afterwards, which may be slow."""
        write_atomically(self._tombstone(key), b"")
        del self._items[key]

    def delete_files(self, key: str) -> None:
        with state_errors("remove", self._directory / key):
            remove_own_files(self._directory / key, _OWN_FILES)

    def _tombstone(self, key: str) -> Path:
        return self._directory / f"{key}.removed"
