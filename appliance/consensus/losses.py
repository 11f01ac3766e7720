"""Tells people whose consensus log went back or contradicts itself: in the node's log once, in its status."""

import logging

from appliance.raft.core import Raft
from appliance.raft.memory import LostEntries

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
