"""What the mesh says in the log about its peers' faults: each once a minute, and few for each peer."""

import logging

from appliance.common.clock import Clock
from appliance.common.log_throttle import Throttle
from appliance.mesh.limits import KeyedRateLimiter

_log = logging.getLogger(__name__)
_INTERVAL_S = 60.0
_KINDS_PER_MINUTE = 30

STRANGERS = "strangers"
"""All callers without a member's certificate, taken together: they can choose their addresses."""
THIS_NODE = "this node"
"""Such complaints say themselves what to do."""
_CURES = {STRANGERS: "close the mesh port to them in the firewall"}


class PeerFaultLog:
    """Logs a complaint about a peer once a minute, and few different ones: a peer may choose numbers in a reason."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._turns = Throttle(_INTERVAL_S)
        self._kinds = KeyedRateLimiter(_KINDS_PER_MINUTE / _INTERVAL_S, _KINDS_PER_MINUTE)

    def say(self, peer: str, reason: str, latest: str = "") -> None:
        """Log a warning, if it is its turn.

        Args:
            peer: a member's name, or ``STRANGERS``.
            latest: the latest caller that this is about, if there may be many.
        """
        now = self._clock()
        if self._turns.allows((peer, reason), now) and self._kinds.admits(peer, now):
            who = f"{peer} (the latest: {latest})" if latest else peer
            todo = "" if peer == THIS_NODE else f"; if this goes on, {_CURES.get(peer, f'read the log of {peer}')}"
            _log.warning("mesh: %s: %s%s (said at most once a minute)", who, reason, todo, extra={"peer": peer})

    def bug(self, error: BaseException) -> None:
        """Log a bug of ours with its traceback: once a minute too, as a peer that can cause it can do so often."""
        if self._turns.allows(type(error).__name__, self._clock()):
            _log.error("mesh: a bug refused a message; report it with the lines below", exc_info=error)
