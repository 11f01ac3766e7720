"""Timing for rounds: observed transfers and congestion, and exponential backoff."""

from collections.abc import Iterable

from appliance.common.ids import Monotonic, NodeName

_DISTANT_PAST = Monotonic(float("-inf"))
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
