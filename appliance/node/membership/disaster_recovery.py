"""Disaster recovery: forms a new cluster from a stopped node's state after a permanent loss of quorum."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from appliance.cluster.consensus.wal import ConsensusLog
from appliance.cluster.raft.disaster_recovery import build_initial_state, force_new_cluster, recover_log
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import EntryId
from appliance.common.clock import wall_clock
from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import Monotonic, Term
from appliance.config.config import Config
from appliance.federation.exchanges import create_collector, create_submitters
from appliance.federation.rounds.actions import ArchiveStudy
from appliance.federation.rounds.core import NodeCore
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.study_archive import StudyArchive
from appliance.federation.studies.archival import ArchivedStudy
from appliance.federation.studies.state_machine import Studies
from appliance.node.membership.handler import RESTORED_MARKER
from appliance.protocol.members import MemberRecord
from appliance.system.files import (
    chown_like,
    fsync_directory,
    lock_directory,
    swap_directories,
    unused_path,
    write_atomically,
)
from appliance.task_types.registry import task_type

FORMER_LOG = "consensus.former"
"""The prefix of the name of a directory with the log from before a recovery."""
ARCHIVED_MARKER = "archived"
"""A file in the directory of a former log. It says that no study of that log remains to be archived."""


@dataclass(frozen=True, slots=True)
class RecoverableState:
    """The cluster state that a stopped node can recover.

    Attributes:
        end: term and index of the last entry that may have been committed. Of two nodes, the one with the greater
            ``end`` is more up to date.
        members: the last committed membership.
    """

    end: EntryId
    members: Membership
    studies: Studies


class Recovery:
    """A stopped node whose state directory this process has locked. Create it with ``open_for_recovery``."""

    def __init__(self, config: Config, consensus_log: ConsensusLog) -> None:
        self._config = config
        self._term: Term = consensus_log.hard_state.term
        self._directory = config.state / "consensus"
        try:
            self._log = recover_log(consensus_log.hard_state, consensus_log.recovered)
        except ValueError as error:
            raise StateError(
                f"{self._directory}: {error}; nothing was changed; recover from another surviving node"
            ) from None

        self._core = _build_core(config)
        archivable = self._replay()
        self.unarchived = [study for study in archivable if study.index > consensus_log.hard_state.commit]
        """The studies whose deletion or rollback the log has, but the node had not applied when it stopped."""
        self.recoverable = RecoverableState(
            end=self._log.last_point.entry_id, members=self._log.membership, studies=self._core.studies
        )

    @property
    def term(self) -> Term:
        """The term of the log's last entry; after ``force_new_cluster``, the new cluster's first term."""
        return self._log.last_term

    def _replay(self) -> list[ArchivedStudy]:
        """Apply the committed entries as a running node would, and return the studies that it would archive."""
        restored, entries = self._log.drain_committed()
        if restored is not None:
            self._core.restore(restored.state, Monotonic(0.0))
        actions = self._core.on_entries_committed(entries, Monotonic(0.0))
        return [action.study for action in actions if isinstance(action, ArchiveStudy)]

    def _archive(self) -> None:
        state = self._config.state
        archive = StudyArchive(state / "archive", self._config.node, ModelStore(state / "models"))
        for study in self.unarchived:
            is_added = archive.add(study)
            if is_added:
                chown_like(state / "archive" / study.key, self._directory)

    def force_new_cluster(self) -> Path:
        """Replace the consensus state with a one-node cluster; return the old state's new path. Raises StateError."""
        config = self._config
        log = self._log
        backup = unused_path(self._directory.with_name(FORMER_LOG))
        record = log.membership.anchored_records.get(config.node)
        if log.membership.is_anchored and record is None:
            raise OperatorError(f"{config.node} is not a member of the cluster; recover from another surviving node")

        own: str | MemberRecord
        if record is None:
            own = config.me.address
        else:
            own = msgspec.structs.replace(record, accepts_shared_ca=False)

        if self.unarchived:
            self._archive()
        self._core.studies.on_recovery(config.node, wall_clock().timestamp())
        membership = Membership(voters={config.node: own}, learners={}, guarded=True)
        force_new_cluster(log, self._term, membership)
        self._replay()

        state, compaction = build_initial_state(log, self._core.snapshot())
        try:
            # The new log is written at the backup's path. The swap then leaves the old log there.
            with ConsensusLog(backup) as new_log:
                new_log.save(state, compaction, truncate_from=None, entries=())
            chown_like(backup, self._directory)
            swap_directories(self._directory, backup)
        except StateError:
            shutil.rmtree(backup, ignore_errors=True)
            raise

        (config.state / RESTORED_MARKER).unlink(missing_ok=True)
        fsync_directory(config.state)
        if record is not None:
            write_atomically(backup / ARCHIVED_MARKER, b"")
            chown_like(backup, self._directory)
        return backup


@contextlib.contextmanager
def open_for_recovery(config: Config) -> Iterator[Recovery]:
    """Open a stopped node's state, and lock it so that the node can't start in the meantime.

    Raises OperatorError if the node is running, or if its log is missing or unreadable.
    """
    directory = config.state / "consensus"
    if config.consensus.engine == "raftos":
        raise OperatorError("the raftos engine does not support recovery into a new cluster")
    if config.state.exists() and not os.access(config.state, os.W_OK | os.X_OK):
        raise OperatorError(f"only the owner of {config.state} may modify it", remedy="run it with sudo")

    with contextlib.ExitStack() as stack:
        if config.state.exists():
            lock = lock_directory(config.state)
            stack.callback(os.close, lock)
        if not (directory / "log").exists():
            raise OperatorError(
                f"{directory} has no log, so {config.node} has no cluster state; recover from another surviving node"
            )

        consensus_log = stack.enter_context(ConsensusLog(directory))
        yield Recovery(config, consensus_log)


def _build_core(config: Config) -> NodeCore:
    return NodeCore(
        create_collector=create_collector,
        create_submitters=create_submitters,
        task_traits=task_type,
        node=config.node,
        cluster=config.cluster.name,
        members=frozenset(),
        consensus=config.consensus,
        key_rounds=config.envelopes.key_rounds,
        term=0,
        pending_updates=(),
        stored=frozenset(),
        now=Monotonic(0.0),
    )
