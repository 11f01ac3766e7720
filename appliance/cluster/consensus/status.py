"""The consensus status of a node, and the reporting of amnesia faults (lost log entries) and equivocation."""

import logging
from dataclasses import dataclass

from appliance.cluster.raft.core import Raft
from appliance.cluster.raft.membership import Membership
from appliance.cluster.raft.messages import Index
from appliance.common.fault_registry import Fault
from appliance.common.ids import NodeName, Term
from appliance.common.problems.faults import CONFLICTING_VOTES, LOST_ENTRIES


@dataclass(frozen=True, slots=True)
class ConsensusStatus:
    """A point-in-time view of consensus on this node.

    Attributes:
        membership: the latest committed membership.
        turns: the number of terms that each member has led.
    """

    term: Term
    commit_index: Index
    last_index: Index
    membership: Membership
    turns: dict[NodeName, int]


def build_status(raft: Raft) -> ConsensusStatus:
    log = raft.log
    return ConsensusStatus(
        term=raft.term,
        commit_index=log.commit,
        last_index=log.last_index,
        membership=raft.committed_members,
        turns={node: log.turns.terms_led(node) for node in sorted(raft.members.names)},
    )


_log = logging.getLogger(__name__)


class LogFaultMonitor:
    """Tracks amnesia faults and equivocations for ``status``, and logs each when it appears and when it clears.

    Attributes:
        faults: the current fault of each affected node, keyed by ``Fault.area``.
    """

    def __init__(self) -> None:
        self.faults: dict[str, Fault] = {}

    def update(self, raft: Raft) -> None:
        """Refresh ``faults`` from the Raft core, and log the faults that have appeared or cleared."""
        faults = {}
        for lost in raft.amnesia_faults:
            fault = Fault(LOST_ENTRIES, node=lost.node, previous=lost.previous_index, current=lost.current_index)
            faults[fault.area] = fault
        for equivocation in raft.equivocations:
            for node in equivocation.nodes:
                fault = Fault(CONFLICTING_VOTES, node=node)
                faults[fault.area] = fault

        for subject in faults.keys() - self.faults.keys():
            _log.warning("%s: %s", subject, faults[subject].text, extra={"is_news": True})
        for subject in self.faults.keys() - faults.keys():
            _log.info("%s: the fault has cleared", subject, extra={"is_news": True})
        self.faults = faults
