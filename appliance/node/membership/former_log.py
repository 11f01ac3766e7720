"""Finds the studies that a node would lose by joining a recovered cluster.

``member join`` moves the node's log aside. Only that log says which studies the models on its disk belong to.
"""

import logging
from collections.abc import Callable
from pathlib import Path

from appliance.cluster.consensus.wal import ConsensusLog
from appliance.common.errors import DiskFullError, StateError
from appliance.config.config import Config
from appliance.federation.studies.archival import ArchivedStudy, find_archivable
from appliance.federation.studies.state_machine import Studies
from appliance.node.membership.disaster_recovery import ARCHIVED_MARKER, FORMER_LOG, Recovery
from appliance.system.files import write_atomically

log = logging.getLogger(__name__)


class FormerLogs:
    """The logs that were moved aside, and not compared with their successor yet. Raises StateError."""

    def __init__(self, config: Config, *, is_joining: bool, keep_models: Callable[[Path], None]) -> None:
        """Find the logs.

        Args:
            is_joining: whether the node's current log has no committed entry.
            keep_models: copies all stored models into a directory.
        """
        self._config = config
        self._keep_models = keep_models
        self._directories: list[Path] = []
        if is_joining and config.cluster.file is not None:  # only a consortium archives
            directories = sorted(path.parent for path in config.state.glob(f"{FORMER_LOG}*/log"))
            self._directories = [path for path in directories if not (path / ARCHIVED_MARKER).exists()]

    @property
    def is_pending(self) -> bool:
        return bool(self._directories)

    def find_lost(self, studies: Studies, index: int) -> list[ArchivedStudy]:
        """Return the former studies that the cluster's state at this index lacks, or whose best model it lacks."""
        lost = []
        for directory in self._directories:
            former = self._read(directory)
            if former is None:
                continue

            # The index also ends a study's evidence, and the former log may be the longer one.
            _, last_index = former.recoverable.end
            end = max(index, last_index + 1)
            lost += former.unarchived
            lost += find_archivable(before=former.recoverable.studies, after=studies, index=end, by=None)
        return lost

    def mark_archived(self) -> None:
        """Record that the lost studies are archived, so that the next recovery does not archive them again."""
        for directory in self._directories:
            write_atomically(directory / ARCHIVED_MARKER, b"")
        self._directories = []

    def _read(self, directory: Path) -> Recovery | None:
        """Replay a former log. If it is unreadable, keep a copy of all stored models, and return None."""
        try:
            with ConsensusLog(directory) as consensus_log:
                return Recovery(self._config, consensus_log)
        except DiskFullError:
            raise
        except StateError as error:
            models = directory / "models"
            self._keep_models(models)
            log.warning("can't archive the former log's studies (%s); their models are kept in %s", error, models)
            return None
