"""The record of a restore beside the privacy ledgers, which may lack what was spent after the backup.

Until the record is reconciled with the cluster's studies, no ledger that may be outdated is used. Afterwards, each
study that may have spent anything counts with its entire budget, and can't continue at this site. So does a study
of which the cluster records more than its ledger (``shortfall``).
"""

from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.errors import StateError
from appliance.common.ids import DataName, Digest
from appliance.consent.privacy_limit import LIMIT_DELTA
from appliance.system.files import read_if_exists, write_atomically

RECORD_NAME = "restore.record"
RECONCILE_COMMAND = "p2pfl-node restore --reconcile"
UNBOUNDED_EPSILON = 1e300
"""For a lost study whose delta is too large to bound its cost. JSON has no infinity."""


class RestoreRecord(Struct, frozen=True, forbid_unknown_fields=True):
    """Says which ledgers in a directory may be outdated, and which studies count as fully spent.

    Attributes:
        restored_at: the Unix time of the latest restore; None once it is reconciled.
        current: the datasets whose ledgers outlasted that restore, and are newer than the backup's.
        exhausted: for each dataset, the studies that count as spent, with their epsilon. The epsilon is None for a
            study whose plan is in the ledger.
    """

    restored_at: float | None = None
    current: list[DataName] = []
    exhausted: dict[DataName, dict[Digest, float | None]] = {}

    def is_outdated(self, data: DataName) -> bool:
        """Return whether a dataset's ledger must be reconciled before it is used."""
        return self.restored_at is not None and data not in self.current


def cost_at_limit_delta(epsilon: float, delta: float) -> float:
    """Return the most that a study with this budget can have spent of a dataset's limit."""
    return epsilon if delta <= LIMIT_DELTA else UNBOUNDED_EPSILON


def read_record(directory: Path) -> RestoreRecord:
    """Return the record in a ledger directory, or an empty one. Raises StateError."""
    content = read_if_exists(directory / RECORD_NAME)
    if content is None:
        return RestoreRecord()

    try:
        return msgspec.json.decode(content, type=RestoreRecord)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise StateError(
            f"{directory / RECORD_NAME} is damaged ({error})", remedy="run p2pfl-node restore FILE"
        ) from None


def write_record(directory: Path, record: RestoreRecord) -> None:
    """Replace the record durably. Raises StateError."""
    content = msgspec.json.format(msgspec.json.encode(record))
    write_atomically(directory / RECORD_NAME, content)
