"""The route to a peer, and the failure of a connection."""

from typing import Literal

from msgspec import Struct

from appliance.common.ids import NodeName

Cause = Literal[
    "proxy-unreachable",
    "proxy-invalid",
    "proxy-credentials",
    "proxy-forbidden",
    "proxy-gateway",
    "issuer",
    "peer-certificate",
    "peer-expired",
    "expired",
    "crl",
    "rejected",
    "mtu",
    "handshake",
    "name",
    "release",
    "broken",
]


class Failure(Struct, frozen=True):
    """Why a connection has failed: a text for operators, without a final full stop, and the cause if it is known."""

    text: str
    cause: Cause | None = None


class Route(Struct, frozen=True):
    """How this node reaches a peer.

    Attributes:
        kind: ``inbound``: the peer accepts no connections from this node, but dials it.
        relays: the members that relay a ``relayed`` route.
        failure: why there is no route; None if there is a route, or before the first attempt.
    """

    kind: Literal["direct", "inbound", "relayed", "none"]
    relays: tuple[NodeName, ...] = ()
    failure: Failure | None = None

    @property
    def is_indirect(self) -> bool:
        """Whether the peer is reachable, although this node can't dial it."""
        return self.kind in ("inbound", "relayed")

    @property
    def cause(self) -> Cause | None:
        return None if self.failure is None else self.failure.cause

    @property
    def text(self) -> str:
        """The route, or the reason why there is none. The texts of routes are part of the status API."""
        if self.kind == "relayed":
            return f"through {' and '.join(self.relays)}"
        if self.kind == "none":
            return "not reached yet" if self.failure is None else self.failure.text
        return "it dials us" if self.kind == "inbound" else "direct"
