"""Applies ``p2pfl-node reload`` to the trainer's ``[data]``."""

from collections.abc import Mapping
from pathlib import Path

from appliance.common.ids import DataName
from appliance.config.config import Config, load
from appliance.protocol.settings import Data
from appliance.site.client import SOCKET


class DataSettings:
    """The datasets in node.toml, as of the node's latest reload or start.

    Both change the modification time of the site socket. The node, which may be another user's service,
    thus decides only when the trainer reads the file, and never what it reads.
    """

    def __init__(self, file: Path, config: Config) -> None:
        self._file = file
        self._socket = config.state / SOCKET
        self._datasets = config.data
        self.reloaded_at = self._latest_reload()

    def read(self) -> Mapping[DataName, Data]:
        """Return the datasets. Raises OperatorError while a reload is due and the file is unusable."""
        reloaded_at = self._latest_reload()
        if reloaded_at not in (None, self.reloaded_at):
            self._datasets = load(self._file).data
            self.reloaded_at = reloaded_at
        return self._datasets

    def _latest_reload(self) -> int | None:
        try:
            return self._socket.stat().st_mtime_ns
        except OSError:  # the node is not running
            return None
