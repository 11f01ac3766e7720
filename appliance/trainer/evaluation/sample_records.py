"""The files of ``SampleHistory``. Keys are stored as little-endian uint64.

trained-samples/STUDY_DIGEST      the study's latest start, with its ``WorkOrder.origins``
trained-samples/START_ID          the keys of the samples that trained in that start, and of those that validate
trained-samples/START_ID.0        the same, with later rows on which only the site's local model has trained
trained-samples/START_ID.round    the latest round that this record covers
"""

import contextlib
import re
import shutil
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec import UNSET, Struct, UnsetType

from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove_durably, state_errors
from appliance.trainer.evaluation.data_revision import DataRevision

TRAINED_SAMPLES_DIR = "trained-samples"
"""Relative to the trainer's state directory."""
MAX_FILES = 2000
MAX_BYTES = 2**30
"""Beyond either limit, the oldest files are removed."""

_FILE_NAME = re.compile(r"[0-9a-f]{64}(-[0-9.]+)?")
_MAGIC = b"p2pfl-node trained samples 1\n"
T = TypeVar("T")


class Origins(Struct, frozen=True, omit_defaults=True):
    """The fields of ``WorkOrder`` that describe one start of a study."""

    started_at: float
    origins: dict[str, bool]
    keeps_cohort: bool = False


class RowSides(Struct, frozen=True, kw_only=True):
    """The keys of the rows that have ever trained, and of the validation rows that are known not to have trained."""

    trained: bytes = b""
    untrained: bytes = b""


class GroupSides(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The sides of the rows of a dataset with groups.

    Attributes:
        source: ``SampleIdentity.group_source``.
        trained, untrained: as in ``RowSides``, with the keys of ``LoadedSamples.members``.
        trained_groups: the group of each key in ``trained``.
        untrained_groups: the groups of the keys in ``untrained``, each once.
        were_reassigned: whether trained rows have reappeared under other identifiers during the study.
    """

    source: str
    trained: bytes = b""
    trained_groups: bytes = b""
    untrained: bytes = b""
    untrained_groups: bytes = b""
    were_reassigned: bool = False


class Details(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The sides and the revision of a record. Records that release 0.4 stored lack this part.

    Attributes:
        untrained: ``RowSides.untrained``, with the same kind of keys as ``Record.training``.
        rows: the sides by the raw cells of ``columns``; None unless they cover all samples that have trained.
        groups: the sides by group; None likewise.
        follows_change: whether the data has changed in this study, or a change before it has moved samples.
        lost_rows: the edited or removed validation rows that the sides no longer list; None if release 0.5 wrote them.
    """

    revision: DataRevision
    untrained: bytes = b""
    columns: tuple[str, ...] = ()
    rows: RowSides | None = None
    groups: GroupSides | None = None
    follows_change: bool = False
    lost_rows: int | None = None


class Record(Struct, frozen=True):
    """The samples that this site has used in one start of a study.

    Attributes:
        sources: the dataset's name and its paths.
        is_complete: whether the record covers all of this site's rounds in the study.
        training, validation: the ``find_keys`` of the samples that have ever trained, and of the validation set.
    """

    sources: frozenset[str]
    is_complete: bool
    training: bytes = b""
    validation: bytes = b""
    details: Details | UnsetType = UNSET


class RecordStore:
    """The directory of the records. Methods raise StateError."""

    def __init__(self, trainer_dir: Path) -> None:
        self._directory = trainer_dir / TRAINED_SAMPLES_DIR

    def has(self, name: str) -> bool:
        """Return whether a file exists. The name may come from the node, so it can't select any other path."""
        if not _FILE_NAME.fullmatch(name):
            return False

        with state_errors("read", self._directory):
            try:
                (self._directory / name).stat()
            except FileNotFoundError:
                return False
        return True

    def read(self, name: str, kind: type[T]) -> T | None:
        """Return a file's content; None if the file is missing or damaged."""
        decoder = msgspec.msgpack.Decoder(kind)
        return read_or_default(None, self._directory / name, _MAGIC, decoder.decode)

    def read_record(self, start: str) -> Record | None:
        """Return the record of a ``start_id``; None if it is missing or damaged."""
        # Of the files' names, only a ``start_id`` has a hyphen.
        if "-" not in start or not self.has(start):
            return None
        return self.read(start, Record)

    def write(self, name: str, content: Struct) -> None:
        """Write a file, and remove the oldest other files beyond ``MAX_FILES`` or ``MAX_BYTES``."""
        prepare_directory(self._directory)
        write_checksummed(self._directory / name, _MAGIC, msgspec.msgpack.encode(content))

        records = [path for path in self._directory.iterdir() if _FILE_NAME.fullmatch(path.name)]
        newest_first = sorted(records, key=lambda path: path.stat().st_mtime, reverse=True)
        size = 0
        for count, path in enumerate(newest_first, start=1):
            size += path.stat().st_size
            is_beyond_limit = count > MAX_FILES or size > MAX_BYTES
            if is_beyond_limit and path.name != name:
                remove_durably(path)
                remove_durably(path.with_name(_round_file(path.name)))

    def read_round(self, start: str) -> int:
        """Return the latest round that a record covers; 0 if it is unknown."""
        return self.read(_round_file(start), int) or 0

    def write_round(self, start: str, round_: int) -> None:
        """Store the latest round that a record covers. The record itself is too large to write in every round."""
        write_checksummed(self._directory / _round_file(start), _MAGIC, msgspec.msgpack.encode(round_))

    def copy_from(self, trainer_dir: Path, name: str) -> None:
        """Copy another trainer's file, if that is possible."""
        prepare_directory(self._directory)
        if _FILE_NAME.fullmatch(name):
            with contextlib.suppress(OSError):
                shutil.copyfile(trainer_dir / TRAINED_SAMPLES_DIR / name, self._directory / name)


def local_record_name(start: str) -> str:
    return f"{start}.0"


def _round_file(start: str) -> str:
    return f"{start}.round"


def sample_record_version(path: Path) -> tuple[float, ...]:
    """Return a value that grows as a study advances; empty if the file is damaged. Raises StateError.

    A round's file has the version of its record, because it is true only of that record.
    """
    store = RecordStore(path.parent.parent)
    name = path.name.removesuffix(".round")
    if not store.has(name):
        return ()

    if "-" not in name:
        origins = store.read(name, Origins)
        return () if origins is None else (origins.started_at,)

    record = store.read_record(name)
    if record is None:
        return ()
    changes = record.details.revision.rows if record.details else 0
    # The round comes last, because a record that is marked as incomplete gets the cluster's latest round.
    return len(record.training), changes, record.is_complete, store.read_round(name)
