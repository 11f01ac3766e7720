"""What the trainer remembers of a dataset's files from one study to the next."""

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


class _Record(Struct, frozen=True):
    """``files`` and ``content`` are the two digests of a ``FileSnapshot``; ``settings`` is that of ``[data.NAME]``."""

    revision: int
    files: str
    content: str
    settings: str


_decoder = msgspec.msgpack.Decoder(_Record)


def count_revisions(trainer_dir: Path, name: DataName, data: Data, snapshot: FileSnapshot) -> int:
    """Record a dataset's present state, and return how often it has changed. Raises StateError."""
    if not snapshot.files and not data.links:
        return 0

    path = trainer_dir / REVISIONS_DIR / name
    stored = read_or_default(None, path, _MAGIC, _decoder.decode)
    files = snapshot.digest()
    settings = _digest_settings(data)
    if stored is not None and (stored.files, stored.settings) == (files, settings):
        return stored.revision

    content = snapshot.content_digest()
    revision = 0
    if stored is not None:
        revision = stored.revision
        if (stored.content, stored.settings) != (content, settings):
            revision += 1

    record = _Record(revision=revision, files=files, content=content, settings=settings)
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
