"""Lets a stopped node begin a new cluster with all that it knows, for when too few of the old one are left for good."""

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
    """What a node knows of its cluster.

    Attributes:
        end: term and index of the last entry that may have been committed: of two nodes, the one with the greater end
            knows more.
        members: the last ones that were committed.
    """

    end: End
    members: Membership
    studies: Studies


class Recovery:
    """A stopped node, whose folders this process holds. Use ``recovery``."""

    def __init__(self, config: Config, stored: ConsensusLog) -> None:
        self._config = config
        self._term: Term = stored.hard_state.term
        self._folder = config.state / "consensus"
        try:
            self._log = known_log(stored.hard_state, stored.kept)
        except ValueError as error:
            raise StateError(
                f"{self._folder}: {error}; nothing was changed; recover another node that is left"
            ) from None
        self._core = _core_of(config)
        self._fold()
        self.known = Known(self._log.last_mark.end, self._log.membership, self._core.studies)

    def _fold(self) -> None:
        """Take in the entries as a running node does. The actions that follow are left out."""
        restored, entries = self._log.drain_committed()
        if restored is not None:
            self._core.restore(restored.state, Monotonic(0.0))
        self._core.entries_committed(entries, Monotonic(0.0))

    def begin(self) -> Path:
        """Replace what consensus keeps, and return where the former folder is now. Raises StateError."""
        config, log, former = self._config, self._log, free_name(self._folder.with_name("consensus.former"))
        begin_anew(log, self._term, Membership({config.node: config.me.place}, {}, guarded=True))
        self._fold()
        # The demands to remove members were about the old cluster.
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
    """Look at a stopped node; nobody can start it meanwhile.

    Raises OperatorError if it runs, or its log is not there or can't be read.
    """
    folder = config.state / "consensus"
    if config.consensus.engine == "raftos":
        raise OperatorError("the engine raftos can't begin a new cluster with what it knows")
    if config.state.exists() and not os.access(config.state, os.W_OK | os.X_OK):
        raise OperatorError(f"{config.state} may be changed by its owner only; run it with sudo")
    with contextlib.ExitStack() as stack:
        if config.state.exists():
            stack.callback(os.close, lock_folder(config.state))
        if not (folder / "log").exists():
            raise OperatorError(
                f"{folder} has no log, so {config.node} knows nothing of a cluster; recover another node that is left"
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
