"""The consensus status of a node, and the reporting of amnesia faults (lost log entries) and equivocation."""

import logging
from dataclasses import dataclass

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.fault_detection import LostEntries
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import Index
from appliance.cluster.raft.ready import Role
from appliance.common.ids import NodeName, Term


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """A point-in-time view of consensus on this node.

    Attributes:
        first_index: the index of the first entry that is not compacted.
        is_established_leader: this node leads and has committed an entry of its term, so it may act as the leader.
        membership: the latest committed membership.
        turns: the number of terms that each member has led.
    """

    role: Role
    term: Term
    leader: NodeName | None
    commit_index: Index
    last_index: Index
    first_index: Index
    is_established_leader: bool
    membership: Membership
    turns: dict[NodeName, int]


def build_status(raft: Raft) -> ConsensusStatus:
    log = raft.log
    return ConsensusStatus(
        role=raft.role,
        term=raft.term,
        leader=raft.leader,
        commit_index=log.commit,
        last_index=log.last_index,
        first_index=log.compacted_index + 1,
        is_established_leader=raft.is_established_leader,
        membership=raft.committed_members,
        turns={node: log.turns.terms_led(node) for node in sorted(raft.members.names)},
    )


_log = logging.getLogger(__name__)


class LogFaultMonitor:
    """Tracks amnesia faults and equivocations for ``status``, and logs each when it appears and when it clears.

    Attributes:
        faults: one message for operators per affected node, under the key "log of NODE".
    """

    def __init__(self) -> None:
        self.faults: dict[str, str] = {}

    def update(self, raft: Raft) -> None:
        """Refresh ``faults`` from the Raft core, and log those that have appeared or cleared."""
        faults = {f"log of {fault.node}": _describe_amnesia(fault) for fault in raft.amnesia_faults}
        faults |= {
            f"log of {node}": _EQUIVOCATION_FAULT for equivocation in raft.equivocations for node in equivocation.nodes
        }
        for subject in faults.keys() - self.faults.keys():
            _log.warning("%s: %s", subject, faults[subject], extra={"is_news": True})
        for subject in self.faults.keys() - faults.keys():
            _log.info("%s: the fault has cleared", subject, extra={"is_news": True})
        self.faults = faults


_EQUIVOCATION_FAULT = (
    "the node has signed conflicting votes. Either it is Byzantine, or an old copy of its state directory was "
    "started. Compare p2pfl-node model list on all nodes: if they differ, the lineage has forked"
)


def _describe_amnesia(fault: LostEntries) -> str:
    return (
        f"it was rolled back from entry {fault.previous_index} to entry {fault.current_index}: "
        "its directory was erased, or restored from an "
        f"old copy. The leader will replicate the missing entries. If there is no leader, start the nodes that are down"
    )
