"""When the aggregator opens the next round."""

from appliance.common.ids import Monotonic

# How long a model may be on its way: known once the length of the models is known.


_BYTES_PER_S = 8 * 1024 * 1024
"""The assumed speed of a model, including sealing and the stem of peers."""


class TransferTimeEstimate:
    """One for all sides of a node. All that wait for a model add ``seconds`` to their timeouts."""

    def __init__(self, model_bytes: int = 0) -> None:
        self._bytes = model_bytes

    @property
    def seconds(self) -> float:
        """Return the time that one model takes."""
        return self._bytes / _BYTES_PER_S

    def learn(self, model_bytes: int) -> None:
        """A model has this length."""
        self._bytes = max(self._bytes, model_bytes)


# When to ask again: at growing intervals, up to a bound.


class Backoff:
    """Doubling intervals between tries of one thing."""

    def __init__(
        self,
        *,
        first_s: float,
        most_s: float,
        transfer: TransferTimeEstimate | None = None,
        is_first_soon: bool = False,
    ) -> None:
        """Wait ``first_s`` seconds after the first try, then twice as long each time, at most ``most_s``.

        Args:
            transfer: for tries that wait for a model: each wait is longer by the time that a model takes.
            is_first_soon: but not the first wait: another node is asked next, as not every node has the model.
        """
        self._transfer = transfer or TransferTimeEstimate()
        self._is_first_soon = is_first_soon
        self._first_s = first_s
        self._most_s = most_s
        self._target: object = None
        self.reset()

    def wait(self, first_s: float, most_s: float) -> None:
        """Use these intervals from the next try on."""
        self._first_s, self._most_s = first_s, most_s

    def takes(self, target: object, now: Monotonic) -> bool:
        """Tell whether to try now for ``target``, and count the try. Another target starts anew."""
        if target != self._target:
            self._target = target
            self.reset()
        if not self.due(now):
            return False
        self.schedule(now)
        return True

    def due(self, now: Monotonic) -> bool:
        """Tell whether it is time for a try."""
        return now >= self.at

    def schedule(self, now: Monotonic) -> None:
        """Count a try that is made now, and set the time of the next."""
        # The exponent is bounded too: after a thousand tries, some hours, the power would overflow a float.
        way_s = self._transfer.seconds
        first_s = self._first_s + (0.0 if self._is_first_soon else way_s)
        self.at = Monotonic(now + min(first_s * 2.0 ** min(self.tries, 30), self._most_s + way_s))
        self.tries += 1

    def put_off(self, until: Monotonic) -> None:
        """Try no sooner than this. It doesn't count as a try."""
        self.at = until

    def reset(self) -> None:
        """Start anew: the next try is due at once."""
        self.tries = 0
        self.at = Monotonic(float("-inf"))


FAILURE_RETRY_S = 10.0, 600.0
"""A round that can't be made here is tried again after the first of these, then later and later, up to the second."""


_NEVER = Monotonic(float("-inf"))


class RoundPacer:
    """Counts what goes wrong between two committed models, on this node.

    Attributes:
        interval_s: from one opening to the next, at least.
        missed: how many deadlines the round to come has reached below its quorum.
    """

    def __init__(self, interval_s: float) -> None:
        self.interval_s = interval_s
        self._opened = self._not_before = _NEVER
        self.missed = 0
        self._failures = Backoff(first_s=FAILURE_RETRY_S[0], most_s=FAILURE_RETRY_S[1])

    @property
    def next_opening(self) -> Monotonic:
        """No round opens before this time."""
        return Monotonic(max(self._opened + self.interval_s, self._not_before))

    @property
    def is_over(self) -> bool:
        """Whether this leader has handed over, and opens no round any more."""
        return self._not_before == float("inf")

    def opened(self, now: Monotonic) -> None:
        """A round is open."""
        self._opened = now

    def begin(self) -> None:
        """This node begins to lead, or another study: it may open a round at once."""
        self._opened = self._not_before = _NEVER

    def end(self) -> None:
        """This leader hands over."""
        self._not_before = Monotonic(float("inf"))

    def committed(self) -> None:
        """The cluster has another model, whoever made it."""
        self.missed = 0
        self._failures.reset()

    def failed(self, now: Monotonic) -> float | None:
        """A round can't be made here. Return after how many seconds to try again; None: let another node try first.

        If leadership is back here and nobody has committed a model meanwhile, the others can't either. A task that
        fails everywhere must not rotate the leadership.
        """
        others_may = self._failures.tries == 0
        self._failures.schedule(now)
        return None if others_may else self._failures.at - now

    def lead_on(self) -> None:
        """The parked round is opened again by this node: at once, or after a pause if it has failed here."""
        self._opened, self._not_before = _NEVER, self._failures.at
