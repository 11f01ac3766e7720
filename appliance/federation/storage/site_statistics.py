"""Retains the statistics that this site has contributed, so that it can compare them with the totals."""

import threading
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from appliance.common.ids import DataName, Digest, Round, StudyName
from appliance.protocol.messages import ColumnTotals
from appliance.system.checksummed import read_or_default, write_checksummed


class SiteStatistics(Struct, frozen=True, forbid_unknown_fields=True):
    """This site's encoded ``ColumnSums`` or ``Counts`` of one round.

    Attributes:
        round: the round in which the work began. The study's next entry, which sums it, may have a higher one.
        totals: for column sums, the exact statistics of all sites, once they are known. Until the study's next entry,
            they may be another study's.
    """

    study: StudyName
    study_digest: Digest
    round: Round
    content: bytes
    totals: ColumnTotals | None = None


_decoder = msgspec.msgpack.Decoder(dict[DataName, SiteStatistics])


class ColumnSumsStore:
    """Durably stores the latest column sums of each dataset. Any thread may use it."""

    _MAGIC = b"p2pfl-node column sums 1\n"

    def __init__(self, path: Path) -> None:
        """Load the store from the file at ``path``. Raises StateError."""
        self._path = path
        self._lock = threading.Lock()
        self.latest: dict[DataName, SiteStatistics] = read_or_default({}, path, self._MAGIC, _decoder.decode)

    def put(self, data: DataName, sums: SiteStatistics) -> None:
        """Replace a dataset's sums. Raises StateError if they could only be kept in memory."""
        with self._lock:
            self._write(data, sums)

    def add_totals(self, totals: ColumnTotals, owners: Collection[SiteStatistics]) -> None:
        """Store the totals beside the sums ``owners``, unless those were replaced. Raises StateError like ``put``."""
        with self._lock:
            for data, sums in self.latest.items():
                if sums in owners and sums.totals != totals:
                    self._write(data, replace(sums, totals=totals))

    def _write(self, data: DataName, sums: SiteStatistics) -> None:
        self.latest = {**self.latest, data: sums}
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(self.latest))
