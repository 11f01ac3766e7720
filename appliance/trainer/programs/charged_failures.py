"""Keeps the automatic retries of a faulty private script from spending its whole budget."""

from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.ids import Digest
from appliance.protocol.model_metadata import TRAINING_ROUND
from appliance.protocol.privacy_unit import PrivacyUnit
from appliance.site.channel_messages import BeginRequest, Grant
from appliance.system.checksummed import read_or_default, write_checksummed
from appliance.system.files import prepare_directory, remove
from appliance.trainer.units.server import Begin

MAX_FAILURES = 2
FAILURES_DIR = "analyses/charged-failures"
_MAGIC = b"p2pfl-node charged failures 1\n"


class _Record(Struct, frozen=True, forbid_unknown_fields=True):
    """The failures of one start of a study, on one revision of its data."""

    started_at: float = 0.0
    revision: int = 0
    failures: tuple[str, ...] = ()


_decoder = msgspec.msgpack.Decoder(_Record)


class ChargedFailures:
    """Each study's failures after a charge. Only one script trains at a time. Methods raise StateError.

    The failures are stored, because the task process ends whenever the site changes to another study.
    """

    def __init__(self, trainer_dir: Path) -> None:
        self._directory = trainer_dir / FAILURES_DIR
        self._empty_record = _Record()
        self._charged_study: Digest | None = None

    def on_data(self, study: Digest, started_at: float, revision: int) -> None:
        """Forget the failures of an earlier start, and those on other data, which may have been corrected since."""
        self._empty_record = _Record(started_at=started_at, revision=revision)
        record = self._read(study)
        # The script that has created the initial model began before the study had its start time.
        is_same_start = record.started_at in (0.0, started_at)
        if not is_same_start or record.revision != revision:
            remove(self._path(study))
        elif record.started_at != started_at:
            self._write(study, replace(record, started_at=started_at))

    def limit(self, study: Digest, begin: Begin) -> Begin:
        """Return the ledger for one start of a script. It refuses to train after ``MAX_FAILURES``."""
        self._charged_study = None
        failures = self._read(study).failures

        def begin_unless_failing(request: BeginRequest, units: int, unit: PrivacyUnit) -> Grant:
            if request.kind == TRAINING_ROUND and len(failures) >= MAX_FAILURES:
                raise OperatorError(
                    f"the script has failed {len(failures)} times after its round was charged, so it is not tried "
                    f"again, which would spend more budget. Correct the data, stop the study, or delete "
                    f"{self._path(study)} to try again. The last failure: {failures[-1]}"
                )
            grant = begin(request, units, unit)
            if grant.steps:
                self._charged_study = study
            return grant

        return begin_unless_failing

    def add(self, study: Digest, failure: str) -> None:
        """Count a script's own failure, if the ledger has been charged since its start."""
        if self._charged_study != study:
            return

        record = self._read(study)
        self._write(study, replace(record, failures=(*record.failures, failure)))

    def _write(self, study: Digest, record: _Record) -> None:
        prepare_directory(self._directory)
        write_checksummed(self._path(study), _MAGIC, msgspec.msgpack.encode(record))

    def _read(self, study: Digest) -> _Record:
        return read_or_default(self._empty_record, self._path(study), _MAGIC, _decoder.decode)

    def _path(self, study: Digest) -> Path:
        return self._directory / study.removeprefix("sha256:")
