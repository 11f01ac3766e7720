"""The known causes of a failed connection to a peer, with their remedies.

A status carries the reason for a failure as text. Such a reason contains the ``text`` of at most one cause.
"""

from typing import NamedTuple


class Cause(NamedTuple):
    """A cause. ``{peer}`` is replaced by the peer's name, and ``{node}`` by that of the node that dials it.

    Attributes:
        kind: its name in the problems of a status.
        fits_stopped_peer: whether a peer that is merely stopped causes it too.
    """

    kind: str
    text: str
    advice: str
    fits_stopped_peer: bool = False


PROXY_UNREACHABLE = Cause("proxy", "the proxy can't be reached", "Correct network.proxy on {node}, or start the proxy.")
PROXY_INVALID = Cause(
    "proxy", "the proxy does not answer CONNECT in HTTP", "Set network.proxy on {node} to the port of an HTTP proxy."
)
PROXY_CREDENTIALS = Cause(
    "proxy",
    "the proxy demands valid credentials",
    "Put USER:PASSWORD into the file named by network.proxy_credentials, and restart {node}. The proxy must accept "
    "Basic authentication.",
)
PROXY_FORBIDDEN = Cause(
    "proxy",
    "the proxy forbids the connection",
    "Have the proxy of {node} allow CONNECT to this host and port. Many proxies allow only port 443.",
)
PROXY_GATEWAY = Cause(
    "proxy",
    "the proxy can't connect to it",
    "Start {peer}. If it is running, check that the proxy of {node} can resolve and reach its address.",
    fits_stopped_peer=True,
)
FOREIGN_ISSUER = Cause(
    "issuer",
    "its issuer is",
    "If that is a proxy or a firewall, exempt the connection from TLS inspection. Otherwise another server has the "
    "address, or the certificate of {peer} is not from the CA that the cluster has for it.",
)
WRONG_CERTIFICATE = Cause(
    "peer-certificate",
    "its certificate was not issued to",
    "Check the address of {peer}, and its certificate there: p2pfl-node pki show",
)
CRL_EXPIRED = Cause(
    "crl",
    "the revocation list of this node has expired",
    "Have the CA issue a new one, and install it on every node.",
)
REJECTED = Cause(
    "rejected",
    "this node's certificate",
    "Check the clocks, and compare the output of p2pfl-node pki show on {node} and {peer}. A new member is rejected "
    "until it is admitted.",
)
BLACK_HOLE = Cause(
    "mtu",
    "small packets arrive, but large ones are lost (an MTU black hole)",
    "Lower the MTU of {node}, or have the firewall or VPN clamp the TCP MSS or pass ICMP.",
)
NO_HANDSHAKE = Cause(
    "handshake",
    "TCP connects, but the TLS handshake gets no answer",
    "{peer} may be frozen, a firewall may filter TLS, or the path may lose large packets (MTU).",
    fits_stopped_peer=True,
)
UNRESOLVED = Cause(
    "name", "can't be resolved", "Check the DNS of {node}, or set network.proxy or network.addresses there."
)
OUTDATED_RELEASE = Cause(
    "release", "runs a release from before the finalized upgrade", "Upgrade p2pfl-node and its trainer on {peer}."
)
NOT_DIALED = "it is outbound only, and has not connected to this node"
CERTIFICATE_HINT = "it may be rejecting this node's certificate: see p2pfl-node pki show"

_CAUSES = (
    FOREIGN_ISSUER,  # first, because the issuer's name may contain any text
    PROXY_UNREACHABLE,
    PROXY_INVALID,
    PROXY_CREDENTIALS,
    PROXY_FORBIDDEN,
    PROXY_GATEWAY,
    WRONG_CERTIFICATE,
    CRL_EXPIRED,
    REJECTED,
    BLACK_HOLE,
    NO_HANDSHAKE,
    UNRESOLVED,
    OUTDATED_RELEASE,
)


def find_cause(reason: str) -> Cause | None:
    """Return the known cause that the reason for a failure states, if any."""
    return next((cause for cause in _CAUSES if cause.text in reason.removesuffix(CERTIFICATE_HINT)), None)
