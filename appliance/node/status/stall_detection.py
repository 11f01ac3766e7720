"""Detects a hung disk, hung threads, and overdue rounds, for replacing a stalled leader. Does no I/O.

Time outside the sites' training hours does not make a round overdue.
"""

import math

from appliance.common.ids import Monotonic
from appliance.node.status.cluster_health import spare_sites
from appliance.node.status.formatting import explain_idle, running_studies
from appliance.protocol.settings import Rounds
from appliance.sdk.views.status import PLANNED_ABSENCE, Status

DISK_HANG_TIMEOUT_S = 12.0
"""A node whose small write takes this long counts as down. With ``CongestionGrace``, another leads within 20 s."""
CONSENSUS_HANG_TIMEOUT_S = 60.0
"""If the consensus loop stands still for this long although the disk responds, systemd's watchdog restarts the node."""
AGGREGATOR_HANG_TIMEOUT_S = 120.0
"""An aggregator job that runs this long counts as hung. Jobs normally take seconds at most."""
SLOWEST_JOB_BYTES_PER_S = 10e6
"""A job may read or write whole models, so it also gets the time for one model at this rate."""


class HangDetector:
    """Detects a hang: a progress counter that has not changed for ``timeout_s``.

    The time between two observations counts up to ``max_gap_s``. Beyond that, the whole process may have been paused.
    """

    def __init__(self, timeout_s: float, now: Monotonic, max_gap_s: float = math.inf) -> None:
        self._timeout_s = timeout_s
        self._max_gap_s = max_gap_s
        self._observed_at = now
        self._stalled_s = 0.0
        self._count = -1

    def is_progressing(self, count: int, now: Monotonic) -> bool:
        """Record the counter's current value; return False if it has not changed within the timeout."""
        self._stalled_s += min(now - self._observed_at, self._max_gap_s)
        self._observed_at = now
        if count != self._count:
            self._stalled_s = 0.0
            self._count = count
        return self._stalled_s < self._timeout_s


class StallTimer:
    """Accumulates the time since the latest model during which enough sites were able to train.

    Transfers do not count, up to a limit that lets the leader exclude each Byzantine site that sends slowly on purpose.
    """

    def __init__(self, now: Monotonic) -> None:
        self._observed_at = now
        self._latest_model: object = None
        self._trainable_s = 0.0
        self._transfer_s = 0.0
        self._idle_s = 0.0
        """The part of ``_trainable_s`` that an interval explains. The next round may be that of another study."""

    def skip_to(self, now: Monotonic) -> None:
        """Leave the time since the last observation uncounted."""
        self._observed_at = now

    def observe(self, status: Status, rounds: Rounds, now: Monotonic) -> float:
        """Update the timer, and return the seconds by which it exceeds ``rounds.interval_s + rounds.deadline_s``."""
        elapsed_s = now - self._observed_at
        self._observed_at = now

        version = None if status.model is None else status.model.version
        sums = sum(study.sums for study in status.studies)
        due = [study.name for study in status.studies if study.is_due]  # each has its own deadline
        latest_model = status.study, version, sums, due

        has_advanced = latest_model != self._latest_model
        if has_advanced or explain_idle(status) is not None:
            self._latest_model = latest_model
            self._trainable_s = 0.0
            self._transfer_s = 0.0
            self._idle_s = 0.0
        elif is_transferring(status) and self._transfer_s < max_transfer_s(status, rounds):
            self._transfer_s += elapsed_s
        elif status.leader is not None and _enough_sites_can_train(status):
            self._trainable_s += elapsed_s

        self._idle_s = max(self._idle_s, min(self._trainable_s, rounds.interval_s))
        return max(0.0, self._trainable_s - self._idle_s - rounds.deadline_s)


def is_transferring(status: Status) -> bool:
    return any(node.transfer is not None for node in status.nodes.values())


def max_transfer_s(status: Status, rounds: Rounds) -> float:
    """Return the time for which transfers explain why a round takes longer."""
    max_byzantine = status.liars
    return (1 + max_byzantine) * rounds.deadline_s


def is_leader_stalled(status: Status, rounds: Rounds, overdue_s: float) -> bool:
    """Return whether this follower should stop honouring the leader's lease, because no round completes under it.

    False if rounds are waiting for sites, since another leader would do no better.

    Args:
        rounds: the settings of the study whose commit is expected first.
        overdue_s: the result of ``StallTimer.observe`` for this status.
    """
    is_follower = status.leader is not None and status.aggregator == "inactive"
    if not is_follower:
        return False

    leader_had_time = status.leader_since_s > rounds.interval_s + 2 * rounds.deadline_s
    is_long_overdue = overdue_s > rounds.deadline_s
    if leader_had_time and is_long_overdue:
        running = running_studies(status.studies)
        return not running or any(spare_sites(status, study) >= 0 for study in running)
    return False


def _enough_sites_can_train(status: Status) -> bool:
    active = [node for node in status.voters if status.nodes[node].state != PLANNED_ABSENCE]
    open_studies = [study for study in status.studies if study.state in ("training", "waiting")]
    if not open_studies:  # a cluster without studies is about to start its first one
        return bool(active)
    return any(len(study.training_sites(active)) >= study.needs for study in open_studies)
