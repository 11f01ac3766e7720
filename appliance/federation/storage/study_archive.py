"""The studies that a site of a consortium keeps after another member has deleted them or rolled them back.

Each study has a directory ``NAME@INDEX`` with its models, and the file ``study``, which is written last. Removing a
study leaves the empty file ``NAME@INDEX.removed``, so that a replay of the log does not archive it again. The study's
evidence stays in the evidence store.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from appliance.common.ids import Digest, NodeName, StudyName
from appliance.common.zero_copy import read_chunks
from appliance.federation.storage.models import ModelStore
from appliance.federation.studies.archival import ArchivedStudy
from appliance.federation.studies.index import Memo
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
        self._directory = directory
        self._node = node
        self._models = models
        self._enabled_at_index: int | None = read_or_default(
            None, directory / "since", _SINCE_MAGIC, _since_decoder.decode
        )
        """The log index after which changes are archived; None before ``enable``."""

        self._items: dict[str, ArchiveItem] = {}
        for path in sorted(directory.glob("*@*")):
            if path.is_dir() and _KEY.fullmatch(path.name):
                self._load_item(path)
        self._keys = tuple(self._items)
        self._named_items = Memo[dict[str, ArchiveItem]]()

    def _load_item(self, path: Path) -> None:
        """Load an archived study from its directory, or delete its files if a crash interrupted a change to them."""
        key = path.name
        is_half_removed = self._tombstone(key).exists()
        if is_half_removed or not any(path.glob("study*")):  # the file ``study`` is written last
            self.delete_files(key)
            return

        record = read_or_default(None, path / "study", _STUDY_MAGIC, _study_decoder.decode)
        if record is not None:
            state = record.saved.to_state()
            self._items[key] = ArchiveItem(key=key, record=record, state=state, models=ModelStore(path))

    def enable(self, index: int) -> None:
        """Archive the changes after this log index, unless archiving has begun at an earlier index.

        The log may still have deletions from before an upgrade or a migration. They were final, and must stay so.
        """
        # The index falls only if the log was replaced by a shorter log.
        if self._enabled_at_index is None or index < self._enabled_at_index:
            prepare_directory(self._directory)
            write_checksummed(self._directory / "since", _SINCE_MAGIC, msgspec.msgpack.encode(index))
            self._enabled_at_index = index

    def add(self, record: ArchivedStudy) -> bool:
        """Archive a study durably, and return whether this call has archived it.

        A study is skipped if the change predates the archive, if this site asked for the change, if the study was
        archived before, or if this site has neither a model of the study nor a decision on it.
        """
        if self._enabled_at_index is None or record.index <= self._enabled_at_index:
            return False
        if record.by == self._node:
            return False
        key = record.key
        if key in self._items or self._tombstone(key).exists():
            return False

        state = record.saved.to_state()
        digests = self._select_models(state)
        if not digests and self._node not in state.approvals:
            return False  # such as a study that ended before this site joined
        digests.update(revision.initial.bundle for revision in state.revisions if revision.initial.bundle)
        if state.initial.sums:
            digests.add(state.initial.sums.digest)

        path = self._directory / key
        models = ModelStore(path)
        for digest in digests:
            self._copy_model(digest, models)
        fsync_directory(path)

        write_checksummed(path / "study", _STUDY_MAGIC, msgspec.msgpack.encode(record))
        self._items[key] = ArchiveItem(key=key, record=record, state=state, models=models)
        self._keys = tuple(self._items)
        return True

    def keep_all_models(self, directory: Path) -> None:
        """Copy every stored model into a directory, because nothing says which of them to archive."""
        target = ModelStore(directory)
        for digest in self._models.digests():
            self._copy_model(digest, target)
        fsync_directory(directory)

    def _select_models(self, state: StudyState) -> set[Digest]:
        """Return the best model, or else the newest, and the former best models.

        If this node lacks the first of these, return all stored versions.
        """
        lineage = state.lineage
        wanted = lineage.head
        if lineage.best is not None:
            wanted, _metrics = lineage.best
        if wanted is not None and self._models.has(wanted.digest):
            former_best = lineage.former_best_digests & self._models.digests()
            return {wanted.digest, *former_best}

        if not state.study.kind.has_model:
            return set()
        versions = {model.digest for model in lineage.models}
        return versions & self._models.digests()

    def _copy_model(self, digest: Digest, target: ModelStore) -> None:
        """Hard-link a model into another store, or copy it if linking fails. A missing model is skipped."""
        try:
            os.link(self._models.path(digest), target.path(digest))  # needs neither time nor space
        except OSError:
            if target.has(digest):
                return
            content = self._models.open(digest)
            if not isinstance(content, Absent):
                target.put_chunks(read_chunks(content), len(content))

    def keys(self) -> tuple[str, ...]:
        """Return the keys of the archived studies."""
        return self._keys

    def by_name(self, studies: Studies) -> Mapping[str, ArchiveItem]:
        """Return the archived studies by the names that operators use, oldest first.

        A study is listed under its own name, or under its key if a study of the cluster or a newer archived study has
        that name.
        """
        return self._named_items.get(lambda: self._name_items(studies), inputs=(studies.index, self._keys))

    def _name_items(self, studies: Studies) -> dict[str, ArchiveItem]:
        items = sorted(self._items.values(), key=lambda item: item.record.index)
        newest_keys: dict[StudyName, str] = {item.state.study.name: item.key for item in items}

        named_items = {}
        for item in items:
            name = item.state.study.name
            is_name_taken = name in studies.by_name or newest_keys[name] != item.key
            listed_name = item.key if is_name_taken else name
            named_items[listed_name] = item
        return named_items

    def find(self, name: str, studies: Studies) -> ArchiveItem | None:
        """Return an archived study by its name in ``by_name``."""
        return self.by_name(studies).get(name)

    def remove(self, key: str) -> None:
        """Remove a study durably. Call ``delete_files`` afterwards, which may be slow."""
        write_atomically(self._tombstone(key), b"")
        del self._items[key]
        self._keys = tuple(self._items)

    def delete_files(self, key: str) -> None:
        """Delete an archived study's record and models."""
        with state_errors("remove", self._directory / key):
            remove_own_files(self._directory / key, _OWN_FILES)

    def _tombstone(self, key: str) -> Path:
        """Return the path of the empty file that marks a study as removed."""
        return self._directory / f"{key}.removed"
