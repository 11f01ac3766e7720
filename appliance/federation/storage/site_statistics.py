"""Retains the statistics that this site has contributed, so that it can compare them with the totals."""

from pathlib import Path

import msgspec
from msgspec import Struct

from appliance.common.ids import DataName, Digest, Round, StudyName
from appliance.system.checksummed import read_or_default, write_checksummed


class SiteStatistics(Struct, frozen=True, forbid_unknown_fields=True):
    """This site's encoded ``ColumnSums`` or ``Counts`` of one round."""

    study: StudyName
    study_digest: Digest
    round: Round
    content: bytes


_decoder = msgspec.msgpack.Decoder(dict[DataName, SiteStatistics])


class ColumnSumsStore:
    """Durably stores the latest column sums of each dataset. One thread may write, and any thread may read."""

    _MAGIC = b"p2pfl-node column sums 1\n"

    def __init__(self, path: Path) -> None:
        """Load the store from the file at ``path``. Raises StateError."""
        self._path = path
        self.latest: dict[DataName, SiteStatistics] = read_or_default({}, path, self._MAGIC, _decoder.decode)

    def put(self, data: DataName, sums: SiteStatistics) -> None:
        """Replace a dataset's sums. Raises StateError if they could only be kept in memory."""
        self.latest = {**self.latest, data: sums}
        write_checksummed(self._path, self._MAGIC, msgspec.msgpack.encode(self.latest))
