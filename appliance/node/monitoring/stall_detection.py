"""Detects hung threads, for the systemd watchdog, and overdue rounds, for replacing a stalled leader. Does no I/O.

Time outside the sites' training hours does not make a round overdue.
"""

from appliance.common.ids import Monotonic
from appliance.common.settings import Rounds
from appliance.operator.cluster_health import spare_sites
from appliance.operator.formatting import idle
from appliance.operator.views import Status

CONSENSUS_HANGS_AFTER_S = 60.0
"""Consensus wakes on every heartbeat, so only a disk write that takes this long can block it."""
AGGREGATOR_HANGS_AFTER_S = 120.0
"""Aggregator jobs normally take seconds at most."""


class HangDetector:
    """Detects a hang: a progress counter that has not changed for ``timeout_s``."""

    def __init__(self, hangs_after_s: float, now: Monotonic) -> None:
        self._hangs_after_s = hangs_after_s
        self._moved_at = now
        self._count = -1

    def moves(self, count: int, now: Monotonic) -> bool:
        """Record the counter's current value; return False if it has not changed within the timeout."""
        if count != self._count:
            self._moved_at, self._count = now, count
        return now - self._moved_at < self._hangs_after_s


class StallTimer:
    """Accumulates the time since the latest model during which enough sites were able to train."""

    def __init__(self, now: Monotonic) -> None:
        self._looked = now
        self._newest: object = None
        self._could_s = 0.0

    def observe(self, status: Status, rounds: Rounds, now: Monotonic) -> float:
        """Return the seconds beyond the round deadline plus the interval. ``rounds``: the current study's settings."""
        newest = status.study, status.model and status.model.version
        passed_s, self._looked = now - self._looked, now
        if newest != self._newest or idle(status) is not None:
            self._newest, self._could_s = newest, 0.0
        elif status.leader is not None and _could_train(status):
            self._could_s += passed_s
        return max(0.0, self._could_s - rounds.interval_s - rounds.deadline_s)


def forsakes_leader(status: Status, rounds: Rounds, overdue_s: float) -> bool:
    """Return whether this follower should stop honouring the leader's lease, because no round completes under it.

    False if rounds are waiting for sites, since another leader would do no better.

    Args:
        rounds: the current study's settings.
        overdue_s: the result of ``StallTimer.observe`` for this status.
    """
    follows = status.leader is not None and status.aggregator == "inactive"
    had_time = status.leader_since_s > rounds.interval_s + 2 * rounds.deadline_s
    return follows and had_time and overdue_s > rounds.deadline_s and spare_sites(status) >= 0


def _could_train(status: Status) -> bool:
    resting = sum(status.nodes[node].state == "resting" for node in status.voters)
    # A cluster without studies is about to start its first one.
    needs = min((study.needs for study in status.studies if study.state in ("training", "waiting")), default=1)
    return len(status.voters) - resting >= needs
