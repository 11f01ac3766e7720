"""The known causes of a failed connection from the node ``local`` to its peer ``node``."""

from appliance.common.problems import Problem
from appliance.common.routes import Cause, Failure


def _path(kind: str, line: str, remedy: str) -> Problem:
    message = "The connection from {local} to {node} fails: {reason}."
    return Problem(f"path-{kind}", message, remedy, "p2pfl-node check --peers", on="{local}", line=line)


CAUSES: dict[Cause | None, Problem] = {
    "proxy-unreachable": _path(
        "proxy", "the proxy can't be reached ({detail})", "Correct network.proxy on {local}, or start the proxy."
    ),
    "proxy-invalid": _path(
        "proxy",
        "the proxy does not answer CONNECT in HTTP ({detail})",
        "Set network.proxy on {local} to the port of an HTTP proxy.",
    ),
    "proxy-credentials": _path(
        "proxy",
        "the proxy demands valid credentials ({detail})",
        "Put USER:PASSWORD into the file named by network.proxy_credentials, and restart {local}. The proxy must "
        "accept Basic authentication.",
    ),
    "proxy-forbidden": _path(
        "proxy",
        "the proxy forbids the connection ({detail})",
        "Have the proxy of {local} allow CONNECT to this host and port. Many proxies allow only port 443.",
    ),
    "proxy-gateway": _path(
        "proxy",
        "the proxy can't connect to it ({detail})",
        "Start {node}. If it is running, check that the proxy of {local} can resolve and reach its address.",
    ),
    "issuer": _path(
        "issuer",
        "its certificate was not issued to {node} by a trusted CA; its issuer is {issuer}",
        "If that is a proxy or a firewall, exempt the connection from TLS inspection. Otherwise another server has the "
        "address, or the certificate of {node} is not from the CA that the cluster has for it.",
    ),
    "peer-certificate": _path(
        "peer-certificate",
        "its certificate was not issued to {node} by a trusted CA ({detail})",
        "Check the address of {node}, and its certificate there: p2pfl-node pki show",
    ),
    "peer-expired": _path(
        "peer-expired",
        "its certificate, or that of its CA, has expired",
        "Renew it on {node}, which then rejoins by itself. If p2pfl-node pki show says there that it is valid, check "
        "the clocks.",
    )._replace(command="p2pfl-node pki renew", on="{node}"),
    "expired": _path(
        "expired",
        "the certificate of this node, or that of its CA, has expired",
        "Renew it, and {local} rejoins by itself. If it should still be valid, correct the clock of {local}.",
    )._replace(command="p2pfl-node pki renew"),
    "crl": _path(
        "crl",
        "the revocation list of this node has expired",
        "Have the CA issue a new one, and install it on every node.",
    ),
    "rejected": _path(
        "rejected",
        "it rejects this node's certificate",
        "Check the clocks, and compare the output of p2pfl-node pki show on {local} and {node}. A new member is "
        "rejected until it is admitted.",
    ),
    "mtu": _path(
        "mtu",
        "small packets arrive, but large ones are lost (an MTU black hole)",
        "Lower the MTU of {local}, or have the firewall or VPN clamp the TCP MSS or pass ICMP.",
    ),
    "handshake": _path(
        "handshake",
        "TCP connects, but the TLS handshake gets no answer",
        "{node} may be frozen, a firewall may filter TLS, or the path may lose large packets (MTU).",
    ),
    "name": _path(
        "name",
        "the name {host} can't be resolved",
        "Check the DNS of {local}, or set network.proxy or network.addresses there.",
    ),
    "release": _path(
        "release",
        "it runs a release from before the finalized upgrade",
        "Upgrade p2pfl-node and its trainer on {node}.",
    ),
}
_STOPPED_PEER_CAUSES = ("proxy-gateway", "handshake")
"""The causes that a peer which is merely stopped has too."""


def build_failure(cause: Cause, **facts: object) -> Failure:
    return Failure(CAUSES[cause].line.format(**facts), cause)


def find_path_problem(failure: Failure) -> Problem | None:
    """Return the problem behind a failure; None if it is unknown, or if starting the peer may be all that it takes."""
    return None if failure.cause in _STOPPED_PEER_CAUSES else CAUSES.get(failure.cause)
