"""Timing for rounds: transfer time estimates, exponential backoff, and the pacing of rounds."""

from appliance.common.ids import Monotonic

_BYTES_PER_S = 8 * 1024 * 1024
"""The assumed throughput of a model transfer, including encryption and the anonymous route."""


class TransferTimeEstimate:
    """The estimated time to transfer a model. It is shared within a node, and extends all timeouts for models."""

    def __init__(self, model_bytes: int = 0) -> None:
        self._bytes = model_bytes

    @property
    def seconds(self) -> float:
        """The estimate for the largest model seen so far."""
        return self._bytes / _BYTES_PER_S

    def observe_size(self, model_bytes: int) -> None:
        """Record the size of a model."""
        self._bytes = max(self._bytes, model_bytes)


class Backoff:
    """Exponential backoff for retrying one operation."""

    def __init__(
        self,
        *,
        initial_s: float,
        max_s: float,
        transfer: TransferTimeEstimate | None = None,
        fast_start: bool = False,
    ) -> None:
        """Wait ``initial_s`` seconds after the first attempt, and double the delay each time, up to ``max_s``.

        Args:
            transfer: for operations that wait for a model. The estimated transfer time is added to both delays.
            fast_start: add the transfer time only to ``max_s``. For requests that are retried at another node, since
                the previous one may not have the model at all.
        """
        self._transfer = transfer or TransferTimeEstimate()
        self._fast_start = fast_start
        self._initial_s = initial_s
        self._max_s = max_s
        self._target: object = None
        self.reset()

    def set_bounds(self, initial_s: float, max_s: float) -> None:
        """Use these bounds from the next attempt on."""
        self._initial_s, self._max_s = initial_s, max_s

    def try_attempt(self, target: object, now: Monotonic) -> bool:
        """Return whether an attempt for ``target`` is due, and if so, record it. A new target resets the backoff."""
        if target != self._target:
            self._target = target
            self.reset()
        if not self.is_due(now):
            return False
        self.record_attempt(now)
        return True

    def is_due(self, now: Monotonic) -> bool:
        """Return whether an attempt is due."""
        return now >= self.next_at

    def record_attempt(self, now: Monotonic) -> None:
        """Record an attempt, and schedule the next one."""
        # The exponent is capped too: after a thousand attempts (a few hours), the power would overflow a float.
        transfer_s = self._transfer.seconds
        initial_s = self._initial_s + (0.0 if self._fast_start else transfer_s)
        self.next_at = Monotonic(now + min(initial_s * 2.0 ** min(self.attempts, 30), self._max_s + transfer_s))
        self.attempts += 1

    def postpone(self, until: Monotonic) -> None:
        """Postpone the next attempt, without recording one."""
        self.next_at = until

    def reset(self) -> None:
        """Make the next attempt due immediately, and return to the initial delay."""
        self.attempts = 0
        self.next_at = Monotonic(float("-inf"))


FAILURE_RETRY_S = 10.0, 600.0
"""The initial and the maximum delay before a round that failed on this node is retried."""


_NEVER = Monotonic(float("-inf"))


class RoundPacer:
    """Decides when the next round may open, and counts this node's failures since the last commit.

    Attributes:
        interval_s: the minimum time between the starts of two rounds.
        missed_deadlines: the number of deadlines at which the next round was below its quorum.
    """

    def __init__(self, interval_s: float) -> None:
        self.interval_s = interval_s
        self._opened_at = self._not_before = _NEVER
        self.missed_deadlines = 0
        self._failures = Backoff(initial_s=FAILURE_RETRY_S[0], max_s=FAILURE_RETRY_S[1])

    @property
    def next_round_at(self) -> Monotonic:
        """The earliest time at which a round may open."""
        return Monotonic(max(self._opened_at + self.interval_s, self._not_before))

    @property
    def is_stopped(self) -> bool:
        """Whether this node has released leadership, and opens no further rounds."""
        return self._not_before == float("inf")

    def on_round_opened(self, now: Monotonic) -> None:
        """Record the start of a round."""
        self._opened_at = now

    def start(self) -> None:
        """Allow a round to open immediately, at the start of a term or a study."""
        self._opened_at = self._not_before = _NEVER

    def stop(self) -> None:
        """Open no further rounds, because leadership is being transferred."""
        self._not_before = Monotonic(float("inf"))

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
        return None if is_first_failure else self._failures.next_at - now

    def resume(self) -> None:
        """Allow the suspended round to reopen: immediately, or after the backoff if it has failed on this node."""
        self._opened_at, self._not_before = _NEVER, self._failures.next_at
