"""Checks each log entry at the moment at which the first node commits it."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from appliance.cluster.raft.log import Log
from appliance.cluster.raft.messages import Entry, Index
from appliance.common.ids import NodeName
from appliance.node.node import RunningNode
from appliance.protocol.log_entries import decode_entry_payload
from appliance.protocol.model_metadata import GlobalModel, MaskedSum

if TYPE_CHECKING:
    from tests.simulated.virtual.cluster import Cluster


class CommitChecker:
    """Checks that a model or masked sum is on a quorum's disks before its commit, and that no forgery is committed.

    The check runs inside the consensus core. By the time a node applies the entry, more nodes may have the file.

    Attributes:
        is_enabled: whether the checks run. Histories enable them; other tests may let members sign without the file.
        forgeries: the entries that must never be committed.
        listeners: called with the committing node, for each model and masked sum.
    """

    def __init__(self, cluster: "Cluster") -> None:
        self._cluster = cluster
        self._checked_index: Index = 0
        self.is_enabled = False
        self.forgeries: list[Entry] = []
        self.listeners: list[Callable[[RunningNode, GlobalModel | MaskedSum], None]] = []

    def watch(self, node: RunningNode) -> None:
        """Hook the commit index of a node that has just started."""
        if not self.is_enabled:
            return
        log = node._services.consensus._raft.log
        commit_to = log.commit_to

        def watched_commit_to(commit: Index) -> None:
            first = max(log.commit, self._checked_index) + 1
            if first <= commit:
                self._checked_index = commit
                for entry in log.entries(first, commit):
                    self._check_entry(node, log, entry)
            commit_to(commit)

        vars(log)["commit_to"] = watched_commit_to

    def _check_entry(self, node: RunningNode, log: Log, entry: Entry) -> None:
        if entry in self.forgeries:
            self._report(f"the forged entry {entry.index} is committed")
        if entry.kind != "data":
            return
        result = decode_entry_payload(entry.data)
        if not isinstance(result, GlobalModel | MaskedSum):
            return

        membership = log.membership_at(entry.index)
        holders = [name for name in membership.voters if self._has_stored(name, result)]
        if len(holders) < membership.quorum:
            subject = f"the {type(result).__name__} of round {result.round} of {result.study}"
            self._report(f"invariant 3: {subject} is committed while only {holders} have stored it")
        for listener in self.listeners:
            listener(node, result)

    def _has_stored(self, name: NodeName, result: GlobalModel | MaskedSum) -> bool:
        """Return whether a node has the file, or had it until it was restored from a backup."""
        return self._cluster.has_model(name, result) or (name, result.digest) in self._cluster.invariants.lost_models

    def _report(self, violation: str) -> None:
        """Record a violation without raising it, since the product would handle the error as its own failure."""
        self._cluster.bugs.append(AssertionError(violation))
