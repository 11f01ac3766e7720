"""Disaster recovery: forms a new cluster from a stopped node's state after a permanent loss of quorum."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from appliance.common.errors import OperatorError, StateError
from appliance.common.ids import Monotonic, Term
from appliance.config.config import Config
from appliance.node.core import NodeCore
from appliance.raft.membership import Membership
from appliance.raft.messages import End
from appliance.raft.recovery import as_beginning, begin_anew, known_log
from appliance.rounds.studies import Studies
from appliance.storage.files import exchange_folders, free_name, fsync_folder, give_like, lock_folder
from appliance.storage.wal import ConsensusLog


@dataclass(frozen=True, slots=True)
class Known:
    """The cluster state that a stopped node can recover.

    Attributes:
        end: term and index of the last entry that may have been committed. Of two nodes, the one with the greater
            ``end`` is more up to date.
        members: the last committed membership.
    """

    end: End
    members: Membership
    studies: Studies


class Recovery:
    """A stopped node whose state directory this process has locked. Create it with ``open_for_recovery``."""

    def __init__(self, config: Config, stored: ConsensusLog) -> None:
        self._config = config
        self._term: Term = stored.hard_state.term
        self._folder = config.state / "consensus"
        try:
            self._log = known_log(stored.hard_state, stored.kept)
        except ValueError as error:
            raise StateError(
                f"{self._folder}: {error}; nothing was changed; recover from another surviving node"
            ) from None
        self._core = _core_of(config)
        self._fold()
        self.known = Known(self._log.last_mark.end, self._log.membership, self._core.studies)

    def _fold(self) -> None:
        """Apply the committed entries as a running node would, and discard the resulting actions."""
        restored, entries = self._log.drain_committed()
        if restored is not None:
            self._core.restore(restored.state, Monotonic(0.0))
        self._core.entries_committed(entries, Monotonic(0.0))

    def begin(self) -> Path:
        """Replace the consensus state with a one-node cluster; return the old state's new path. Raises StateError."""
        config, log, former = self._config, self._log, free_name(self._folder.with_name("consensus.former"))
        begin_anew(log, self._term, Membership({config.node: config.me.place}, {}, guarded=True))
        self._fold()
        # Pending removal requests referred to the old cluster.
        self._core.studies.members_changed(())
        state, compaction = as_beginning(log, self._core.snapshot())
        try:
            with ConsensusLog(former) as new:
                new.save(state, compaction, None, ())
            give_like(former, self._folder)
            exchange_folders(self._folder, former)
        except StateError:
            shutil.rmtree(former, ignore_errors=True)
            raise
        fsync_folder(config.state)
        return former


@contextlib.contextmanager
def recovery(config: Config) -> Iterator[Recovery]:
    """Open a stopped node's state, and lock it so that the node can't start in the meantime.

    Raises OperatorError if the node is running, or if its log is missing or unreadable.
    """
    folder = config.state / "consensus"
    if config.consensus.engine == "raftos":
        raise OperatorError("the raftos engine does not support recovery into a new cluster")
    if config.state.exists() and not os.access(config.state, os.W_OK | os.X_OK):
        raise OperatorError(f"only the owner of {config.state} may modify it; run it with sudo")
    with contextlib.ExitStack() as stack:
        if config.state.exists():
            stack.callback(os.close, lock_folder(config.state))
        if not (folder / "log").exists():
            raise OperatorError(
                f"{folder} has no log, so {config.node} has no cluster state; recover from another surviving node"
            )
        yield Recovery(config, stack.enter_context(ConsensusLog(folder)))


def _core_of(config: Config) -> NodeCore:
    return NodeCore(
        node=config.node,
        cluster=config.cluster.name,
        members=frozenset(),
        consensus=config.consensus,
        key_rounds=config.envelopes.key_rounds,
        term=0,
        kept=None,
        stored=frozenset(),
        now=Monotonic(0.0),
    )
