"""Rate limiting for log messages about events that may occur thousands of times per second."""

from collections import OrderedDict
from collections.abc import Hashable

from appliance.common.ids import Monotonic

_MAX_KEYS = 256


class Throttle:
    """Allows each key once per ``interval_s`` seconds. Memory is bounded: the least recently allowed key is evicted."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        # For each key: when it was last allowed, and how often it was denied since.
        self._allowed: OrderedDict[Hashable, tuple[Monotonic, int]] = OrderedDict()

    def allows(self, key: Hashable, now: Monotonic) -> bool:
        """Return whether the key's interval has elapsed, and if so, start a new one."""
        return self.admit(key, now) is not None

    def admit(self, key: Hashable, now: Monotonic) -> int | None:
        """Like ``allows``, but return how often the key was denied since it was last allowed; None if it is denied."""
        allowed_at, denied = self._allowed.get(key, (None, 0))
        if allowed_at is not None and now - allowed_at < self._interval_s:
            self._allowed[key] = allowed_at, denied + 1
            return None

        self._allowed[key] = now, 0
        self._allowed.move_to_end(key)
        if len(self._allowed) > _MAX_KEYS:
            self._allowed.popitem(last=False)
        return denied
