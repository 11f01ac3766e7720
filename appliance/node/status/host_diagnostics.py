"""Diagnoses host problems: low disk space, clock skew, expiring certificates and mismatched cluster names.

Each node reports on its own host, and its report is only used to diagnose that node. If nodes disagree, the majority is
assumed to be correct; without a majority, no single node is blamed.
"""

from collections import Counter
from collections.abc import Iterator
from statistics import median_low
from typing import NamedTuple

from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.node.status.formatting import SECONDS_PER_DAY, format_duration, format_expiry
from appliance.node.status.remedies import ABSENCE_REMEDIES, remedy_command
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import DiskView, Status

CERTIFICATE_WARNING_DAYS = 30.0
CA_WARNING_DAYS = 90.0
LOW_DISK_BYTES = 1_000_000_000
"""Low disk threshold in bytes. It leaves room for many models, so the operator has time to react."""
MAX_CLOCK_SKEW_S = 120.0
"""The largest clock offset that is not reported. Smaller ones are harmless, and may just be message latency."""


def is_disk_low(disk: DiskView | None) -> bool:
    """Return whether a disk is known to be nearly full."""
    return disk is not None and disk.free < LOW_DISK_BYTES


def cluster_name_mismatches(status: Status) -> set[NodeName]:
    """Return the members whose cluster name differs from this node's, which prevents communication with them."""
    return {node for node, view in status.nodes.items() if view.cluster not in (None, status.cluster)}


def host_problems(status: Status) -> Iterator[ProblemView]:
    """Yield the host problems of all nodes."""
    yield from _cluster_name_problems(status)
    for node, view in status.nodes.items():
        disk = status.disk if node == status.node else view.disk
        if disk is not None and is_disk_low(disk):
            description = f"The disk of {node} has only {disk.free / 1e6:.0f} MB left."
            advice = f"Free up disk space on {node} before it runs out."
            yield ProblemView(
                "low-disk", description, advice, remedy_command(status, node, ABSENCE_REMEDIES["disk"]), node, on=node
            )
    yield from _clock_problems(status)
    yield from _certificate_problems(status)


def _cluster_name_problems(status: Status) -> Iterator[ProblemView]:
    mismatched = cluster_name_mismatches(status)
    if not mismatched:
        return
    names = {node: view.cluster for node, view in status.nodes.items() if view.cluster is not None}
    (majority_name, count), *_ = Counter(names.values()).most_common()
    if 2 * count > len(names):
        for node in sorted(node for node, name in names.items() if name != majority_name):
            description = f"{node} uses the cluster name {names[node]}, but the others use {majority_name}."
            advice = "Correct cluster.name in its node.toml and restart it. Until then, the others reject its messages."
            yield ProblemView("cluster-name", description, advice, "", node, on=node)
        return
    listing = ", ".join(f"{names[node]} on {node}" for node in sorted(names))
    advice = "Set the same cluster.name in every node.toml, and restart the nodes that you change."
    yield ProblemView("cluster-name", f"The nodes disagree on the cluster name: {listing}.", advice)


class ClockSkew(NamedTuple):
    """The offset of each node's clock from the median clock.

    Attributes:
        offsets_s: offset per node; positive if the clock is ahead.
        majority_agrees: whether most clocks are close to the median, and are therefore assumed to be correct.
    """

    offsets_s: dict[NodeName, float]
    majority_agrees: bool

    @property
    def skewed(self) -> dict[NodeName, float]:
        """The offset of each skewed clock. If no majority agrees, every node maps to the spread of all clocks."""
        if self.majority_agrees:
            return {node: offset for node, offset in self.offsets_s.items() if abs(offset) > MAX_CLOCK_SKEW_S}
        return dict.fromkeys(
            self.offsets_s, max(self.offsets_s.values(), default=0.0) - min(self.offsets_s.values(), default=0.0)
        )


def compute_clock_skew(status: Status) -> ClockSkew:
    """Compare the clocks of the nodes that are up."""
    up = {status.node, *(peer for peer, state in status.peers.items() if state == "up")}
    ahead = {
        node: view.clock_ahead_s for node, view in status.nodes.items() if node in up and view.clock_ahead_s is not None
    }
    median = median_low(ahead.values()) if ahead else 0.0
    offsets = {node: offset - median for node, offset in ahead.items()}
    return ClockSkew(offsets, 2 * sum(abs(offset) <= MAX_CLOCK_SKEW_S for offset in offsets.values()) > len(offsets))


def _clock_problems(status: Status) -> Iterator[ProblemView]:
    skew = compute_clock_skew(status)
    if skew.majority_agrees:
        for node, offset in sorted(skew.skewed.items()):
            description = (
                f"The clock of {node} is {format_duration(abs(offset))} {'ahead of' if offset > 0 else 'behind'} "
                "the others."
            )
            advice = "Correct it and enable time synchronization. Certificates and training hours depend on it."
            yield ProblemView("clock", description, advice, "timedatectl", node, on=node)
    elif skew.skewed:
        description = (
            f"The clocks of {format_names(sorted(skew.skewed))} differ by {format_duration(max(skew.skewed.values()))}."
        )
        advice = "This node cannot tell which is correct. Compare them with a trusted time source."
        yield ProblemView("clock", description, advice, "timedatectl", on="each of them")


def _certificate_problems(status: Status) -> Iterator[ProblemView]:
    for node, view in status.nodes.items():
        days_left = status.certificate.expires_in_days if node == status.node else view.certificate_expires_in_days
        if days_left is not None and days_left < CERTIFICATE_WARNING_DAYS:
            yield ProblemView(
                "certificate",
                f"The certificate of {node} {format_expiry(days_left)}.",
                "Create a signing request, have the CA sign it, and install the certificate. No restart is needed.",
                "p2pfl-node pki renew",
                node,
                stops=node == status.node and days_left <= 0,
                on=node,
            )
    days_left = (status.certificate.authority_expires_at - status.at) / SECONDS_PER_DAY
    if days_left < CA_WARNING_DAYS:
        yield ProblemView(
            "authority",
            f"The cluster's CA certificate {format_expiry(days_left)}. All node certificates expire with it.",
            "Plan a CA rotation with all sites now.",
            "p2pfl-node pki show",
            stops=days_left <= 0,
            on="any node",
        )
