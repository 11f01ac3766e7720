"""Rate limiting for log messages about events that may occur thousands of times per second."""

from collections import OrderedDict
from collections.abc import Hashable

from appliance.common.ids import Monotonic

_MAX_KEYS = 256


class Throttle:
    """Allows each key once per ``interval_s`` seconds. Memory is bounded: the least recently allowed key is evicted."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._allowed_at: OrderedDict[Hashable, Monotonic] = OrderedDict()

    def allows(self, key: Hashable, now: Monotonic) -> bool:
        """Return whether the key's interval has elapsed, and if so, start a new one."""
        last = self._allowed_at.get(key)
        if last is not None and now - last < self._interval_s:
            return False
        self._allowed_at[key] = now
        self._allowed_at.move_to_end(key)
        if len(self._allowed_at) > _MAX_KEYS:
            self._allowed_at.popitem(last=False)
        return True
