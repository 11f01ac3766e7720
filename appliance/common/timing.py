"""Timing for rounds: observed transfers and congestion, exponential backoff, and the pacing of rounds."""

from collections.abc import Collection, Iterable

from appliance.common.ids import Monotonic, NodeName

_DISTANT_PAST = Monotonic(float("-inf"))
_DISTANT_FUTURE = Monotonic(float("inf"))
_MAX_DOUBLINGS = 30


class TransferActivity:
    """When each node last moved or processed model-sized data. Timeouts for models count only the time since then.

    Attributes:
        leader: the current leader, if any.
        last_message_duration_s: the measured time of this node's latest large message.
        max_delay_s: the limit on what activity may add to a timeout, since a Byzantine peer can fake it.
    """

    def __init__(self, node: NodeName = "") -> None:
        self.node = node
        self.leader: NodeName | None = None
        self.last_message_duration_s = 0.0
        self.max_delay_s = 0.0
        self._active_at: dict[NodeName, Monotonic] = {}

    def observe(self, node: NodeName, at: Monotonic) -> None:
        """Record that a node was active at this time."""
        previous = self._active_at.get(node, at)
        self._active_at[node] = max(at, previous)

    def last_active_at(self, nodes: Iterable[NodeName]) -> Monotonic:
        """Return the latest time at which any of these nodes was active."""
        return max((self._active_at.get(node, _DISTANT_PAST) for node in nodes), default=_DISTANT_PAST)

    def extend(self, due: float, timeout_s: float, nodes: Iterable[NodeName]) -> Monotonic:
        """Return when a timeout expires if each activity of these nodes restarts it.

        The result is no earlier than ``due``, the time without any activity, and at most ``max_delay_s`` later.
        """
        after_silence = self.last_active_at(nodes) + timeout_s
        latest = due + self.max_delay_s
        extended = min(after_silence, latest)
        return Monotonic(max(due, extended))


class CongestionGrace:
    """The time by which consensus extends its timeouts, because transfers take long.

    A long transfer saturates a link, whose queue then delays and drops heartbeats. An election would restart that
    transfer, and a quick failover gains little if a round takes long anyway.
    """

    MAX_S = 6.0
    _HARMLESS_S = 0.25
    _GRACE_FACTOR = 4
    _REMEMBERED_FACTOR = 20
    _MAX_REMEMBERED_S = 1200.0

    def __init__(self) -> None:
        self._grace_s = 0.0
        self._until = _DISTANT_PAST

    def observe(self, transfer_s: float, now: Monotonic) -> None:
        """Record a transfer's duration. Its grace lasts twenty times as long, to cover the next round's transfers."""
        excess_s = transfer_s - self._HARMLESS_S
        grace_s = min(self.MAX_S, self._GRACE_FACTOR * excess_s)
        remembered_s = min(self._REMEMBERED_FACTOR * transfer_s, self._MAX_REMEMBERED_S)
        until = Monotonic(now + remembered_s)

        if grace_s > 0 and grace_s >= self.seconds(now):
            self._grace_s = grace_s
            self._until = max(self._until, until)

    def seconds(self, now: Monotonic) -> float:
        """Return the current extension of the timeouts; 0 if no recent transfer took long."""
        return self._grace_s if now < self._until else 0.0


class Backoff:
    """Exponential backoff for retrying one operation."""

    def __init__(self, *, initial_s: float, max_s: float, transfer: TransferActivity | None = None) -> None:
        """Wait ``initial_s`` seconds after the first attempt, and double the delay each time, up to ``max_s``.

        Args:
            transfer: for operations that wait for a model. A retry then waits until this node and the leader have been
                inactive for ``initial_s``, plus the time of one message, which may be between two relays.
        """
        self._transfer = transfer
        self._initial_s = initial_s
        self._max_s = max_s
        self._target: object = None
        self.reset()

    def set_bounds(self, initial_s: float, max_s: float) -> None:
        """Use these bounds from the next attempt on."""
        self._initial_s = initial_s
        self._max_s = max_s

    def try_attempt(self, target: object, now: Monotonic) -> bool:
        """Return whether an attempt for ``target`` is due, and if so, record it. A new target resets the backoff."""
        if target != self._target:
            self._target = target
            self.reset()

        if not self.is_due(now):
            return False
        self.record_attempt(now)
        return True

    @property
    def next_at(self) -> Monotonic:
        """The time of the next attempt."""
        transfer = self._transfer
        if transfer is None:
            return self._due

        timeout_s = self._initial_s + transfer.last_message_duration_s
        nodes = (transfer.node, transfer.leader or "")
        return transfer.extend(self._due, timeout_s, nodes)

    def is_due(self, now: Monotonic) -> bool:
        """Return whether an attempt is due."""
        return now >= self.next_at

    def record_attempt(self, now: Monotonic) -> None:
        """Record an attempt, and schedule the next one."""
        # The exponent is capped too: after a thousand attempts (a few hours), the power would overflow a float.
        doublings = min(self.attempts, _MAX_DOUBLINGS)
        delay_s = min(self._initial_s * 2.0**doublings, self._max_s)
        self._due = Monotonic(now + delay_s)
        self.attempts += 1

    def postpone(self, until: Monotonic) -> None:
        """Postpone the next attempt. This does not count as an attempt."""
        self._due = until

    def reset(self) -> None:
        """Make the next attempt due immediately, and return to the initial delay."""
        self.attempts = 0
        self._due = _DISTANT_PAST


FAILURE_RETRY_S = 10.0, 600.0
"""The initial and the maximum delay before a round that failed on this node is retried."""


class RoundPacer:
    """Decides when the next round may open, and counts this node's failures since the last commit.

    Attributes:
        interval_s: the minimum time between the starts of two rounds.
        missed_deadlines: the number of deadlines at which the next round was below its quorum.
    """

    def __init__(self, interval_s: float) -> None:
        self.interval_s = interval_s
        self._opened_at = _DISTANT_PAST
        self._not_before = _DISTANT_PAST
        self._suspended_opened_at: dict[str, Monotonic] = {}
        """For each study that has yielded between two rounds, the start of its latest round."""
        self.missed_deadlines = 0

        initial_s, max_s = FAILURE_RETRY_S
        self._failures = Backoff(initial_s=initial_s, max_s=max_s)

    @property
    def next_round_at(self) -> Monotonic:
        """The earliest time at which a round may open."""
        return Monotonic(max(self._opened_at + self.interval_s, self._not_before))

    @property
    def is_stopped(self) -> bool:
        """Whether this node has released leadership, and opens no further rounds."""
        return self._not_before == _DISTANT_FUTURE

    def on_round_opened(self, now: Monotonic) -> None:
        """Record the start of a round."""
        self._opened_at = now

    def start(self) -> None:
        """Allow a round to open immediately, at the start of a term or a study."""
        self._opened_at = _DISTANT_PAST
        self._not_before = _DISTANT_PAST

    def switch(self, *, suspends: str | None, resumes: str | None) -> None:
        """Like ``start``, but a study that is suspended between two rounds keeps its interval when it resumes.

        Args:
            suspends: the study that is being suspended, if any.
            resumes: the study that continues its training, if any.
        """
        if suspends is not None:
            self._suspended_opened_at[suspends] = self._opened_at
        self.start()
        self._opened_at = self._suspended_opened_at.pop(resumes or "", _DISTANT_PAST)

    def opened_at(self, study: str | None = None) -> Monotonic:
        """Return the start of the latest round of a suspended study or, with None, of the current study."""
        if study is None:
            return self._opened_at
        return self._suspended_opened_at.get(study, _DISTANT_PAST)

    def retain(self, studies: Collection[str]) -> None:
        """Forget the intervals of all other suspended studies."""
        self._suspended_opened_at = {name: at for name, at in self._suspended_opened_at.items() if name in studies}

    def stop(self) -> None:
        """Open no further rounds, because leadership is being transferred."""
        self._not_before = _DISTANT_FUTURE

    def on_committed(self) -> None:
        """Clear the failure counts after any leader has committed a model."""
        self.missed_deadlines = 0
        self._failures.reset()

    def on_failure(self, now: Monotonic) -> float | None:
        """Record a local failure of a round. Return the retry delay, or None if another node should try first.

        If leadership returns to this node without a commit in between, the other nodes have failed too. A task that
        fails everywhere must not make the leadership rotate endlessly.
        """
        is_first_failure = self._failures.attempts == 0
        self._failures.record_attempt(now)
        if is_first_failure:
            return None
        return self._failures.next_at - now

    def resume(self) -> None:
        """Allow the suspended round to reopen: immediately, or after the backoff if it has failed on this node."""
        self._opened_at = _DISTANT_PAST
        self._not_before = self._failures.next_at
