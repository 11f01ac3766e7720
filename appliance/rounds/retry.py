"""When to ask again: at growing intervals, up to a bound."""

from appliance.rounds.transfer import TransferTimeEstimate
from appliance.words.ids import Monotonic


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
