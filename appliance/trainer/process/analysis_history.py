"""A site's record of the rows that its analyses have summed. It outlasts the studies, and holds no row.

    analyses/sketches/KEY_ID/key             the secret key of the sketches beside it
    analyses/sketches/KEY_ID/START.sketch    the sets of one start of a study
    analyses/sketches/KEY_ID/START.compared  until then, the other starts that were recorded at its first check

There is more than one key only if a backup was restored on a machine that had run an analysis.
"""

import dataclasses
import functools
import hashlib
import hmac
import itertools
import logging
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
import numpy as np
from msgspec import Meta, Struct

from appliance.analysis.history import SALT_BYTES, SET_ID_BITS, EarlierRows, SummedRows
from appliance.common.errors import OperatorError
from appliance.common.ids import StudyName
from appliance.common.small_counts import MIN_ROWS
from appliance.protocol.study import Study
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove
from appliance.trainer.privacy.ledger_lock import lock_ledgers
from appliance.trainer.tabular.analysis_rows import TableRows
from appliance.trainer.tabular.row_sketches import Identity, RowSketcher, SetSketch
from appliance.trainer.tabular.sketches import KEY_BYTES

SKETCHES_DIR = "analyses/sketches"
_KEY_FILE = "key"
_SUFFIX = ".sketch"
_COMPARED_SUFFIX = ".compared"
_COMPARED_MAGIC = b"p2pfl-node compared analyses 1\n"
_KEY_MAGIC = b"p2pfl-node sketch key 1\n"
_MAGIC = b"p2pfl-node summed rows 1\n"

log = logging.getLogger(__name__)


class _RecordedSet(Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    """A ``SummedRows``, with its size at all sites and at this site."""

    id: Annotated[int, Meta(ge=0, lt=2**SET_ID_BITS)]
    families: frozenset[str]
    is_dispensable: bool
    persons: int
    own_persons: int
    own_hidden_persons: int
    sketch: SetSketch

    def may_be_near(self, persons: int, families: Iterable[str]) -> bool:
        """Return whether a set of this size at all sites, and with these families, must be compared with this one."""
        return abs(self.persons - persons) < MIN_ROWS and not self.families.isdisjoint(families)


class _Record(Struct, frozen=True, forbid_unknown_fields=True):
    """What one start of a study has summed, without the sets that an earlier record has.

    Attributes:
        permission: identifies the administrator's permission of a small difference that this start has used up.
    """

    study: StudyName
    identity: Identity
    permission: str
    cohort: SetSketch
    sets: list[_RecordedSet]


_decoder = msgspec.msgpack.Decoder(_Record)
_starts_decoder = msgspec.msgpack.Decoder(list[str])


class _KeyedRecord(NamedTuple):
    key: bytes
    record: _Record


class AnalysisHistory:
    """The ``History`` of one start of a study. Methods raise OperatorError.

    Records of all datasets count, because a new export may be declared under a new name.
    """

    def __init__(
        self, trainer_dir: Path, study: Study, started_at: float, table: TableRows, read_permission: Callable[[], str]
    ) -> None:
        """``read_permission`` returns a text that differs for each permission of a small difference; "" for none."""
        self._directory = trainer_dir / SKETCHES_DIR
        self._name = study.name
        self._task = study.task
        self._start = hashlib.sha256(f"{study.digest} {started_at!r}".encode()).hexdigest()
        self._table = table
        self.has_reported = False
        self._read_permission = read_permission
        self._records: dict[Path, _KeyedRecord] = {}
        self._compared: list[str] | None = None
        """The starts that were recorded at this object's first check; None before it."""
        self._unsaved: _Record | None = None
        self._sketchers: dict[tuple[bytes, Identity], RowSketcher] = {}

    @property
    def has_records(self) -> bool:
        """See ``History``. Each check begins with this, so it also finds a study that has run in the meantime."""
        self._read_records()
        if self._compared is None:
            self._compared = [path.stem for path in self._records]
        return bool(self._records)

    def _read_records(self) -> None:
        for key_directory, key in self._read_keys():
            for path in sorted(key_directory.glob(f"*{_SUFFIX}")):
                if path.stem == self._start or path in self._records:
                    continue
                if record := read_or_default(None, path, _MAGIC, _decoder.decode):
                    self._records[path] = _KeyedRecord(key=key, record=record)

    @property
    def allows_difference(self) -> bool:
        """See ``History``. A permission covers one start, so that a later withdrawal is not revealed under it."""
        permission = self._read_permission()
        is_used = any(record.permission == permission for _, record in self._records.values())
        return bool(permission) and not is_used

    @property
    def salt(self) -> bytes:
        """See ``History``."""
        _, key = self._own_key
        options = msgspec.json.encode(self._task.options, order="sorted")
        return hmac.digest(key, b"salt " + options, "sha256")[:SALT_BYTES]

    def whole_table(self) -> SummedRows:
        """See ``History``."""
        bits = np.packbits(np.ones(self._table.count, np.bool_))
        return SummedRows(bits=bits, families=(), columns=self._table.read_columns, definition="")

    def count_persons(self, rows: SummedRows) -> int:
        """See ``History``."""
        return self._own_sketcher.count_persons(rows)

    def compare(self, rows: SummedRows, persons: int, cohort: SummedRows) -> Iterator[EarlierRows]:
        """See ``History``."""
        for key, record in self._records.values():
            for earlier in record.sets:
                if not earlier.may_be_near(persons, rows.families):
                    continue

                sketcher = self._sketcher(key, record.identity)
                difference = sketcher.count_difference(sketcher.sketch(rows), earlier.sketch)
                difference += earlier.own_hidden_persons
                if earlier.is_dispensable and not rows.is_dispensable:
                    # A mean has only one of a model's columns, but the changes in all of them count.
                    model_columns = sketcher.sketch(dataclasses.replace(cohort, columns=rows.columns))
                    difference = max(difference, sketcher.count_difference(model_columns, record.cohort))

                yield EarlierRows(
                    id=earlier.id,
                    study=record.study,
                    families=earlier.families.intersection(rows.families),
                    persons=earlier.persons,
                    own_persons=earlier.own_persons,
                    own_difference=min(difference, MIN_ROWS),
                )

    def report(self) -> None:
        """See ``History``."""
        if not self.has_reported:
            self.has_reported = True
            log.warning(
                "study %s differs from an earlier one in a few persons, some of them at this site, so it is refused or "
                "withholds figures. To let all members learn their values: p2pfl-node study approve %s "
                "--allow-difference",
                self._name,
                self._name,
            )

    def record(self, cohort: SummedRows, sets: Mapping[SummedRows, int]) -> None:
        """See ``History``."""
        sketcher = self._own_sketcher
        recorded_sets = []
        for position, (rows, persons) in enumerate(sets.items()):
            digest = hashlib.sha256(f"{self._start} {position}".encode()).digest()
            recorded = _RecordedSet(
                id=int.from_bytes(digest) % 2**SET_ID_BITS,
                families=frozenset(rows.families),
                is_dispensable=rows.is_dispensable,
                persons=persons,
                own_persons=sketcher.count_persons(rows),
                own_hidden_persons=rows.own_hidden_persons,
                sketch=sketcher.sketch(rows),
            )
            recorded_sets.append(recorded)

        self._unsaved = _Record(
            study=self._name,
            identity=self._own_identity,
            permission=self._read_permission(),
            cohort=sketcher.sketch(cohort),
            sets=recorded_sets,
        )

    def save(self) -> None:
        """Write the latest ``record`` durably. Call this before the next sum leaves, if the rows are unchanged.

        A restarted trainer replays the analysis on today's table, which must not replace the rows that were summed.

        Raises:
            OperatorError: the sum must not leave, because it may be near that of an analysis that the checks missed.
        """
        if self._compared is None and self._unsaved is None:
            return

        key_directory, _ = self._own_key
        path = key_directory / f"{self._start}{_SUFFIX}"
        compared_path = path.with_suffix(_COMPARED_SUFFIX)
        with lock_ledgers(self._directory):  # a cancelled sum may still run in the trainer's other process
            if not path.exists():
                compared = self._keep_compared(compared_path)
                if self._unsaved is not None:
                    self._require_compared(self._unsaved, compared)

            if self._unsaved is not None:
                write_checksummed(path, _MAGIC, msgspec.msgpack.encode(self._unsaved))
                remove(compared_path)
                self._unsaved = None

    def _keep_compared(self, path: Path) -> list[str]:
        """Return the starts that all checks have covered. They are stored, because a replay sees later ones too."""
        compared = read_or_default(None, path, _COMPARED_MAGIC, _starts_decoder.decode)
        if compared is None:
            compared = self._compared or []
            write_checksummed(path, _COMPARED_MAGIC, msgspec.msgpack.encode(compared))
        return compared

    def _require_compared(self, own: _Record, compared: Collection[str]) -> None:
        """Raise OperatorError if an analysis that was recorded during the checks may be near this one.

        Only the sizes at all sites decide, so the error reveals nothing about this site's persons.
        """
        self._read_records()
        for path, (_, other) in self._records.items():
            if path.stem in compared:
                continue
            pairs = itertools.product(other.sets, own.sets)
            if any(earlier.may_be_near(rows.persons, rows.families) for earlier, rows in pairs):
                raise OperatorError(
                    f"the analysis {other.study} has summed similar rows since {self._name} began, so the two were not "
                    "compared",
                    remedy=f"delete the study {self._name}, and start it again",
                )

    @property
    def _own_identity(self) -> Identity:
        if declared := self._table.declared_id:
            return Identity(column=declared, is_declared=True)
        return Identity(column=self._table.person_column)

    @property
    def _own_sketcher(self) -> RowSketcher:
        _, key = self._own_key
        return self._sketcher(key, self._own_identity)

    def _sketcher(self, key: bytes, identity: Identity) -> RowSketcher:
        """Return the sketcher whose sketches are comparable with those of a record."""
        if identity.is_declared and self._table.declared_id:  # its column may have been renamed
            identity = self._own_identity
        if (key, identity) not in self._sketchers:
            self._sketchers[key, identity] = RowSketcher(self._table, key, identity)
        return self._sketchers[key, identity]

    @functools.cached_property
    def _own_key(self) -> tuple[Path, bytes]:
        """The directory and the key of new records."""
        for key_directory, key in self._read_keys():
            return key_directory, key

        key = secrets.token_bytes(KEY_BYTES)
        key_directory = self._directory / secrets.token_hex(8)
        prepare_directory(self._directory)
        prepare_directory(key_directory)
        write_checksummed(key_directory / _KEY_FILE, _KEY_MAGIC, key)
        return key_directory, key

    def _read_keys(self) -> Iterator[tuple[Path, bytes]]:
        for path in sorted(self._directory.glob(f"*/{_KEY_FILE}")):
            if key := read_or_default(None, path, _KEY_MAGIC, bytes):
                yield path.parent, key
