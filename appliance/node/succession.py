"""Says who leads now, and why no longer the node before: one line, the same on all nodes."""

from appliance.words.ids import Monotonic, NodeName, Term

HEARD_WITHIN_S = 1.0
"""A follower hears of a new leader up to this much later, and so measures a shorter period."""


class LeaderChangeLogger:
    """Remembers who led last, and since when.

    Args:
        period_s: after this time a leader resigns.
    """

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._former: NodeName | None = None
        self._since = Monotonic(0.0)

    def line(self, term: Term, leader: NodeName, now: Monotonic) -> str:
        """Return a line such as "node2's period is over: node3 leads term 6"."""
        former, led_s = self._former, now - self._since
        self._former, self._since = leader, now
        text = f"{leader} leads term {term}"
        if former is None:
            return text
        if former == leader:
            return f"{text} too"
        is_over = led_s >= self._period_s - HEARD_WITHIN_S
        return f"{former}'s period is over: {text}" if is_over else f"{text}, after {former}"
