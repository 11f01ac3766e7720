"""The consensus status of a node, and the reporting of amnesia faults and equivocation to operators."""

import logging
from dataclasses import dataclass

from appliance.common.ids import NodeName, Term
from appliance.raft.core import Raft
from appliance.raft.fault_detection import LostEntries
from appliance.raft.membership import Membership
from appliance.raft.messages import Index
from appliance.raft.ready import Role


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """A point-in-time view of consensus on this node.

    Attributes:
        first_index: the first entry that is not compacted.
        is_established_leader: this node leads and has committed an entry of its term, so it may act as the leader.
        membership: the latest committed one.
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
    """Tracks amnesia faults and equivocations for ``status``, and logs each when it appears and when it clears.

    Attributes:
        faults: one message per affected node, keyed by subject.
    """

    def __init__(self) -> None:
        self.faults: dict[str, str] = {}

    def observe(self, raft: Raft) -> None:
        """Update the faults from the core's detectors."""
        faults = {f"log of {loss.node}": _loss(loss) for loss in raft.losses}
        faults |= {f"log of {node}": _CONTRADICTS for found in raft.contradictions for node in found.nodes}
        for about in faults.keys() - self.faults.keys():
            _log.warning("%s: %s", about, faults[about], extra={"is_news": True})
        for about in self.faults.keys() - faults.keys():
            _log.info("%s: the fault has cleared", about, extra={"is_news": True})
        self.faults = faults


_CONTRADICTS = (
    "the node has signed conflicting votes. Either it is Byzantine, or an old copy of its state directory was "
    "started. Compare p2pfl-node model list on all nodes: if they differ, the lineage has forked"
)


def _loss(loss: LostEntries) -> str:
    return (
        f"it was rolled back from entry {loss.held} to entry {loss.end}: its directory was erased, or restored from an "
        f"old copy. The leader will replicate the missing entries. If there is no leader, start the nodes that are down"
    )
