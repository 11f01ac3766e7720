"""What the trainer remembers of a dataset's files from one study to the next."""

import dataclasses
import os
from collections.abc import Collection
from enum import Enum, auto
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.ids import DataName, compute_digest
from appliance.protocol.settings import Data
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory
from appliance.trainer.datasets.file_snapshot import FileSnapshot

REVISIONS_DIR = "analyses/data-revisions"
"""Relative to the trainer's state directory. Stored files have this path, although they belong to no analysis."""
_MAGIC = b"p2pfl-node data revision 1\n"


class Evidence(Enum):
    """What the caller knows about a change of the data since the record was written."""

    NONE = auto()
    """The files differ only because a program has written them."""
    POSSIBLE = auto()
    CERTAIN = auto()


class _Record(Struct, frozen=True, omit_defaults=True):
    """A dataset's last known state.

    Attributes:
        files, content: the two digests of a ``FileSnapshot``.
        settings: the digest of ``[data.NAME]``.
        outputs: the change times of the files that programs have written, and that the digests leave out.
    """

    revision: int
    files: str
    content: str
    settings: str
    outputs: dict[bytes, int] = {}


_decoder = msgspec.msgpack.Decoder(_Record)


def count_revisions(trainer_dir: Path, name: DataName, data: Data, snapshot: FileSnapshot) -> int:
    """Record a dataset's present state, and return how often it has changed. Raises StateError."""
    if not snapshot.files and not data.links:
        return 0

    return _update(trainer_dir / REVISIONS_DIR / name, data, snapshot, first_revision=0, outputs={})


class ProgramRevisions:
    """Like ``count_revisions``, for a program, to which any file may be data. Methods raise StateError."""

    def __init__(self, trainer_dir: Path, name: DataName, first_revision: int) -> None:
        """A new record begins with ``first_revision``, which stored studies of programs may have recorded."""
        self._path = trainer_dir / REVISIONS_DIR / f"{name}+files"
        self._first_revision = first_revision

    def read_outputs(self) -> dict[str, int]:
        """Return the paths that programs have written, with the change time that each had afterwards."""
        stored = read_or_default(None, self._path, _MAGIC, _decoder.decode)
        if stored is None:
            return {}
        return {os.fsdecode(path): changed_ns for path, changed_ns in stored.outputs.items()}

    def count(self, data: Data, snapshot: FileSnapshot, outputs: Collection[str], evidence: Evidence) -> int:
        """Record the present state, and return the revision; -1 if the dataset has never had files or links."""
        if not snapshot.files and not data.links and not self._path.exists():
            return -1

        inputs = {path: state for path, state in snapshot.files.items() if path not in outputs}
        return _update(
            self._path,
            data,
            dataclasses.replace(snapshot, files=inputs),
            first_revision=self._first_revision,
            outputs={os.fsencode(path): snapshot.change_time(path) for path in outputs},
            evidence=evidence,
        )


def _update(
    path: Path,
    data: Data,
    snapshot: FileSnapshot,
    *,
    first_revision: int,
    outputs: dict[bytes, int],
    evidence: Evidence = Evidence.POSSIBLE,
) -> int:
    stored = read_or_default(None, path, _MAGIC, _decoder.decode)
    files = snapshot.digest()
    settings = _digest_settings(data)
    has_same_files = stored is not None and stored.files == files
    content = stored.content if stored is not None and has_same_files else snapshot.content_digest()

    revision = first_revision
    if stored is not None:
        revision = stored.revision
        differs = (stored.content, stored.settings) != (content, settings)
        if evidence is Evidence.CERTAIN or (evidence is Evidence.POSSIBLE and differs):
            revision += 1

    record = _Record(revision=revision, files=files, content=content, settings=settings, outputs=outputs)
    if record != stored:
        prepare_directory(path.parent)
        write_checksummed(path, _MAGIC, msgspec.msgpack.encode(record))
    return revision


def _digest_settings(data: Data) -> str:
    """Return a digest of the settings that decide how the files are read."""
    relevant = replace(
        data.without_process_settings(),
        path=None,
        held_out=None,
        epsilon=None,
        id=msgspec.UNSET,
        encoding=msgspec.UNSET,
    )
    return compute_digest(msgspec.json.encode(relevant, enc_hook=str, order="sorted"))


def dataset_record_version(path: Path) -> tuple[float, ...]:
    """Return the revision in a dataset's record; empty if the record is damaged. Raises StateError."""
    record = read_or_default(None, path, _MAGIC, _decoder.decode)
    return () if record is None else (record.revision,)
