"""Diagnoses host problems: low disk space, clock skew, expiring certificates and mismatched cluster names.

A node's self-report is only used to diagnose that node. If nodes disagree, the majority is assumed to be correct;
without a majority, no single node is blamed.
"""

from collections import Counter
from collections.abc import Iterator
from statistics import median_low
from typing import NamedTuple

from appliance.common.absence import listed
from appliance.common.ids import NodeName
from appliance.operator.formatting import SECONDS_A_DAY, duration, ends
from appliance.operator.remedies import ABSENCES, of_machine
from appliance.operator.views import DiskView, ProblemView, Status

CERTIFICATE_WARNS_DAYS = 30.0
AUTHORITY_WARNS_DAYS = 90.0
LOW_DISK = 1_000_000_000
"""Low disk threshold in bytes. It leaves room for many models, so the operator has time to react."""
CLOCKS_DIFFER_S = 120.0
"""Smaller differences are harmless, and may just be message latency."""


def is_low(disk: DiskView | None) -> bool:
    """Return whether a disk is known to be nearly full."""
    return disk is not None and disk.free < LOW_DISK


def strangers(status: Status) -> set[NodeName]:
    """Return the members whose cluster name differs from this node's, which prevents communication with them."""
    return {node for node, view in status.nodes.items() if view.cluster not in (None, status.cluster)}


def of_machines(status: Status) -> Iterator[ProblemView]:
    """Yield the host problems of all nodes."""
    yield from _of_names(status)
    for node, view in status.nodes.items():
        disk = status.disk if node == status.node else view.disk
        if disk is not None and is_low(disk):
            what = f"The disk of {node} has only {disk.free / 1e6:.0f} MB left."
            todo = f"Free up disk space on {node} before it runs out."
            yield ProblemView("low-disk", what, todo, of_machine(status, node, ABSENCES["disk"]), node, on=node)
    yield from _of_clocks(status)
    yield from _of_certificates(status)


def _of_names(status: Status) -> Iterator[ProblemView]:
    others = strangers(status)
    if not others:
        return
    names = {node: view.cluster for node, view in status.nodes.items() if view.cluster is not None}
    (usual, count), *_ = Counter(names.values()).most_common()
    if 2 * count > len(names):
        for node in sorted(node for node, name in names.items() if name != usual):
            what = f"{node} uses the cluster name {names[node]}, but the others use {usual}."
            todo = "Correct cluster.name in its node.toml and restart it. Until then, the others reject its messages."
            yield ProblemView("cluster-name", what, todo, "", node, on=node)
        return
    said = ", ".join(f"{names[node]} on {node}" for node in sorted(names))
    todo = "Set the same cluster.name in every node.toml, and restart the nodes that you change."
    yield ProblemView("cluster-name", f"The nodes disagree on the cluster name: {said}.", todo)


class Clocks(NamedTuple):
    """The offset of each node's clock from the median clock.

    Attributes:
        offsets_s: offset per node; positive if the clock is ahead.
        majority_agrees: whether most clocks are close to the median, and are therefore assumed to be correct.
    """

    off_s: dict[NodeName, float]
    agree: bool

    @property
    def wrong(self) -> dict[NodeName, float]:
        """The offset of each skewed clock. Without a majority, every node is mapped to the largest difference."""
        if self.agree:
            return {node: by for node, by in self.off_s.items() if abs(by) > CLOCKS_DIFFER_S}
        return dict.fromkeys(self.off_s, max(self.off_s.values(), default=0.0) - min(self.off_s.values(), default=0.0))


def clocks(status: Status) -> Clocks:
    """Compare the clocks of the nodes that are up."""
    up = {status.node, *(peer for peer, state in status.peers.items() if state == "up")}
    ahead = {
        node: view.clock_ahead_s for node, view in status.nodes.items() if node in up and view.clock_ahead_s is not None
    }
    usual = median_low(ahead.values()) if ahead else 0.0
    off = {node: by - usual for node, by in ahead.items()}
    return Clocks(off, 2 * sum(abs(by) <= CLOCKS_DIFFER_S for by in off.values()) > len(off))


def _of_clocks(status: Status) -> Iterator[ProblemView]:
    found = clocks(status)
    if found.agree:
        for node, by in sorted(found.wrong.items()):
            what = f"The clock of {node} is {duration(abs(by))} {'ahead of' if by > 0 else 'behind'} the others."
            todo = "Correct it and enable time synchronization. Certificates and training hours depend on it."
            yield ProblemView("clock", what, todo, "timedatectl", node, on=node)
    elif found.wrong:
        what = f"The clocks of {listed(sorted(found.wrong))} differ by {duration(max(found.wrong.values()))}."
        todo = "This node cannot tell which is correct. Compare them with a trusted time source."
        yield ProblemView("clock", what, todo, "timedatectl", on="each of them")


def _of_certificates(status: Status) -> Iterator[ProblemView]:
    for node, view in status.nodes.items():
        left = status.certificate.expires_in_days if node == status.node else view.certificate_expires_in_days
        if left is not None and left < CERTIFICATE_WARNS_DAYS:
            yield ProblemView(
                "certificate",
                f"The certificate of {node} {ends(left)}.",
                "Create a signing request, have the CA sign it, and install the certificate. No restart is needed.",
                "p2pfl-node pki renew",
                node,
                stops=node == status.node and left <= 0,
                on=node,
            )
    left = (status.certificate.authority_expires_at - status.at) / SECONDS_A_DAY
    if left < AUTHORITY_WARNS_DAYS:
        yield ProblemView(
            "authority",
            f"The cluster's CA certificate {ends(left)}. All node certificates expire with it.",
            "Plan a CA rotation with all sites now.",
            "p2pfl-node pki show",
            stops=left <= 0,
            on="any node",
        )
