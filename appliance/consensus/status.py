"""Tells people whose consensus log went back or contradicts itself: in the node's log once, in its status."""

import logging
from dataclasses import dataclass

from appliance.common.ids import NodeName, Term
from appliance.raft.core import Raft
from appliance.raft.fault_detection import LostEntries
from appliance.raft.membership import Membership
from appliance.raft.messages import Index
from appliance.raft.ready import Role

# How consensus stands on a node.


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """What can be told about consensus on this node.

    Attributes:
        first_index: the first entry that is in the log still, and not only in a snapshot.
        settled: this node leads, and its first entry is committed: it may act as the leader.
        membership: the latest that is committed.
        turns: how often each member has led.
    """

    role: Role
    term: Term
    leader: NodeName | None
    commit_index: Index
    last_index: Index
    first_index: Index
    settled: bool
    membership: Membership
    turns: dict[NodeName, int]


def status_of(raft: Raft) -> ConsensusStatus:
    """Return what can be told of a core."""
    log = raft.log
    return ConsensusStatus(
        role=raft.role,
        term=raft.term,
        leader=raft.leader,
        commit_index=log.commit,
        last_index=log.last_index,
        first_index=log.start + 1,
        settled=raft.settled,
        membership=raft.settled_members,
        turns={node: log.turns.of(node) for node in sorted(raft.members.names)},
    )


_log = logging.getLogger(__name__)


class LogFaultMonitor:
    """What is wrong with the logs of this cluster.

    Attributes:
        faults: one sentence for each log, by what it is about.
    """

    def __init__(self) -> None:
        self.faults: dict[str, str] = {}

    def observe(self, raft: Raft) -> None:
        """Look at what consensus noticed."""
        faults = {f"log of {loss.node}": _loss(loss) for loss in raft.losses}
        faults |= {f"log of {node}": _CONTRADICTS for found in raft.contradictions for node in found.nodes}
        for about in faults.keys() - self.faults.keys():
            _log.warning("%s: %s", about, faults[about], extra={"is_news": True})
        for about in self.faults.keys() - faults.keys():
            _log.info("%s: it is in order again", about, extra={"is_news": True})
        self.faults = faults


_CONTRADICTS = (
    "its node has signed claims that contradict each other. Either it lies, or somebody ran an old copy of its "
    "state folder. Compare p2pfl-node model list on all nodes: if they differ, the lineage has forked"
)


def _loss(loss: LostEntries) -> str:
    return (
        f"it went back from entry {loss.held} to entry {loss.end}: somebody emptied its folder, or restored an old "
        f"copy. The leader fills it again. If there is no leader, start the nodes that are down"
    )
