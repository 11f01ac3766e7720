"""For how long a new model has been overdue, and when that speaks against the leader.

Nights in which the sites may not train don't count.
"""

from appliance.common.ids import Monotonic
from appliance.common.settings import Rounds
from appliance.operator.cluster_health import spare_sites
from appliance.operator.formatting import idle
from appliance.operator.views import Status

# Whether the node's threads move: what must hold before systemd's watchdog is told that the node lives (pure).


CONSENSUS_HANGS_AFTER_S = 60.0
"""Consensus wakes with every heartbeat; only a disk that takes this long for one write holds it."""
AGGREGATOR_HANGS_AFTER_S = 120.0
"""No job of the aggregator takes more than seconds."""


class HangDetector:
    """Watches one thing that has to go on: its count must change within ``hangs_after_s``."""

    def __init__(self, hangs_after_s: float, now: Monotonic) -> None:
        self._hangs_after_s = hangs_after_s
        self._moved_at = now
        self._count = -1

    def moves(self, count: int, now: Monotonic) -> bool:
        """Tell whether it goes on. ``count``: of its steps so far."""
        if count != self._count:
            self._moved_at, self._count = now, count
        return now - self._moved_at < self._hangs_after_s


class StallTimer:
    """Adds up the time in which enough sites could train, since the newest model."""

    def __init__(self, now: Monotonic) -> None:
        self._looked = now
        self._newest: object = None
        self._could_s = 0.0

    def observe(self, status: Status, rounds: Rounds, now: Monotonic) -> float:
        """Return the seconds beyond what a round and the pause after it may take. ``rounds``: of the present study."""
        newest = status.study, status.model and status.model.version
        passed_s, self._looked = now - self._looked, now
        if newest != self._newest or idle(status) is not None:
            self._newest, self._could_s = newest, 0.0
        elif status.leader is not None and _could_train(status):
            self._could_s += passed_s
        return max(0.0, self._could_s - rounds.interval_s - rounds.deadline_s)


def forsakes_leader(status: Status, rounds: Rounds, overdue_s: float) -> bool:
    """Tell whether this node should stop protecting its leader, because no round ends under it.

    If a round waits for sites, another leader could do no more.

    Args:
        rounds: of the present study.
        overdue_s: what ``StallTimer.observe`` returned for this status.
    """
    follows = status.leader is not None and status.aggregator == "inactive"
    had_time = status.leader_since_s > rounds.interval_s + 2 * rounds.deadline_s
    return follows and had_time and overdue_s > rounds.deadline_s and spare_sites(status) >= 0


def _could_train(status: Status) -> bool:
    resting = sum(status.nodes[node].state == "resting" for node in status.voters)
    # Without any study, the cluster is about to start its first one.
    needs = min((study.needs for study in status.studies if study.state in ("training", "waiting")), default=1)
    return len(status.voters) - resting >= needs
