"""Rate-limited logging of peer misbehaviour."""

import logging

from appliance.cluster.mesh.limits import KeyedRateLimiter
from appliance.common.clock import Clock
from appliance.common.log_throttle import Throttle

_log = logging.getLogger(__name__)
_INTERVAL_S = 60.0
_MAX_REASONS_PER_MINUTE = 30

UNAUTHENTICATED = "strangers"
"""The peer name for all clients without a member certificate. They share a name, since they can vary their addresses.

The value appears in a journal field, so it must not change.
"""
THIS_NODE = "this node"
"""The peer name for faults of the local node. The reason given for such a fault must include its remedy."""
_REMEDIES = {UNAUTHENTICATED: "block their access to the mesh port in the firewall"}


class PeerFaultLog:
    """Logs each fault of a peer at most once a minute.

    The number of distinct faults per peer is limited too: a peer could otherwise evade the limit by varying a number
    that appears in the logged reason.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._throttle = Throttle(_INTERVAL_S)
        self._peer_limiter = KeyedRateLimiter(
            per_second=_MAX_REASONS_PER_MINUTE / _INTERVAL_S, burst=_MAX_REASONS_PER_MINUTE
        )

    def warn(self, peer: str, reason: str, latest: str = "", remedy: str = "") -> None:
        """Log a warning unless it is throttled.

        Args:
            peer: a member's name, ``UNAUTHENTICATED`` or ``THIS_NODE``.
            latest: the address of the most recent client, if ``peer`` is ``UNAUTHENTICATED``.
            remedy: what the operator should do; if empty, the default remedy for the peer.
        """
        now = self._clock()
        if not self._throttle.allows((peer, reason), now):
            return
        if not self._peer_limiter.allow(peer, now):
            return

        source = "unauthenticated clients" if peer == UNAUTHENTICATED else peer
        if latest:
            source += f" (latest: {latest})"
        if not remedy:
            remedy = _REMEDIES.get(peer, f"read the log of {peer}")
        advice = "" if peer == THIS_NODE else f"; if this persists, {remedy}"
        _log.warning("mesh: %s: %s%s (logged at most once a minute)", source, reason, advice, extra={"peer": peer})

    def log_internal_error(self, error: BaseException) -> None:
        """Log an internal error with its traceback. Throttled too, as a peer may be able to trigger it at will."""
        if self._throttle.allows(type(error).__name__, self._clock()):
            _log.error("mesh: internal error while handling a message; report it with the lines below", exc_info=error)
