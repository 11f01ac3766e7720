"""When the aggregator opens the next round."""

from appliance.rounds.retry import Backoff
from appliance.words.ids import Monotonic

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
