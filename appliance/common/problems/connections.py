"""The known causes of a failed connection from the node ``local`` to its peer ``node``."""

from appliance.common.problems import Problem
from appliance.common.routes import Cause, Failure


def _path_problem(kind: str, line: str, remedy: str) -> Problem:
    message = "The connection from {local} to {node} fails: {reason}."
    return Problem(
        kind=f"path-{kind}", message=message, remedy=remedy, command="p2pfl-node check --peers", on="{local}", line=line
    )


CAUSES: dict[Cause | None, Problem] = {
    "proxy-unreachable": _path_problem(
        kind="proxy",
        line="the proxy can't be reached ({detail})",
        remedy="Correct network.proxy on {local}, or start the proxy.",
    ),
    "proxy-invalid": _path_problem(
        kind="proxy",
        line="the proxy does not answer CONNECT in HTTP ({detail})",
        remedy="Set network.proxy on {local} to the port of an HTTP proxy.",
    ),
    "proxy-credentials": _path_problem(
        kind="proxy",
        line="the proxy demands valid credentials ({detail})",
        remedy="Put USER:PASSWORD into the file named by network.proxy_credentials, and restart {local}. The proxy "
        "must accept Basic authentication.",
    ),
    "proxy-forbidden": _path_problem(
        kind="proxy",
        line="the proxy forbids the connection ({detail})",
        remedy="Have the proxy of {local} allow CONNECT to this host and port. Many proxies allow only port 443.",
    ),
    "proxy-gateway": _path_problem(
        kind="proxy",
        line="the proxy can't connect to it ({detail})",
        remedy="Start {node}. If it is running, check that the proxy of {local} can resolve and reach its address.",
    ),
    "issuer": _path_problem(
        kind="issuer",
        line="its certificate was not issued to {node} by a trusted CA; its issuer is {issuer}",
        remedy="If that is a proxy or a firewall, exempt the connection from TLS inspection. Otherwise another server "
        "has the address, or the certificate of {node} is not from the CA that the cluster has for it.",
    ),
    "peer-certificate": _path_problem(
        kind="peer-certificate",
        line="its certificate was not issued to {node} by a trusted CA ({detail})",
        remedy="Check the address of {node}, and its certificate there: p2pfl-node pki show",
    ),
    "peer-expired": _path_problem(
        kind="peer-expired",
        line="its certificate, or that of its CA, has expired",
        remedy="Renew it on {node}, which then rejoins by itself. If p2pfl-node pki show says there that it is valid, "
        "check the clocks.",
    )._replace(command="p2pfl-node pki renew", on="{node}"),
    "expired": _path_problem(
        kind="expired",
        line="the certificate of this node, or that of its CA, has expired",
        remedy="Renew it, and {local} rejoins by itself. If it should still be valid, correct the clock of {local}.",
    )._replace(command="p2pfl-node pki renew"),
    "crl": _path_problem(
        kind="crl",
        line="the revocation list of this node has expired",
        remedy="Have the CA issue a new one, and install it on every node.",
    ),
    "rejected": _path_problem(
        kind="rejected",
        line="it rejects this node's certificate",
        remedy="Check the clocks, and compare the output of p2pfl-node pki show on {local} and {node}. A new member is "
        "rejected until it is admitted.",
    ),
    "mtu": _path_problem(
        kind="mtu",
        line="small packets arrive, but large ones are lost (an MTU black hole)",
        remedy="Lower the MTU of {local}, or have the firewall or VPN clamp the TCP MSS or pass ICMP.",
    ),
    "handshake": _path_problem(
        kind="handshake",
        line="TCP connects, but the TLS handshake gets no answer",
        remedy="{node} may be frozen, a firewall may filter TLS, or the path may lose large packets (MTU).",
    ),
    "name": _path_problem(
        kind="name",
        line="the name {host} can't be resolved",
        remedy="Check the DNS of {local}, or set network.proxy or network.addresses there.",
    ),
    "release": _path_problem(
        kind="release",
        line="it runs an earlier release",
        remedy="Upgrade p2pfl-node and its trainer on {node}.",
    ),
}
_STOPPED_PEER_CAUSES = ("proxy-gateway", "handshake")
"""The causes that also occur when the peer is merely stopped."""


def build_failure(cause: Cause, **facts: object) -> Failure:
    return Failure(text=CAUSES[cause].line.format(**facts), cause=cause)


def find_path_problem(failure: Failure) -> Problem | None:
    """Return the problem behind a failure; None if it is unknown, or if starting the peer may be all that it takes."""
    if failure.cause in _STOPPED_PEER_CAUSES:
        return None
    return CAUSES.get(failure.cause)
