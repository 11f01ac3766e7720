"""Diagnoses host problems: low disk space, clock skew, expiring certificates and mismatched cluster names.

Each node reports on its own host, and its report is only used to diagnose that node. If nodes disagree, the majority is
assumed to be correct; without a majority, no single node is blamed.
"""

from collections import Counter
from collections.abc import Iterator
from statistics import median_low
from typing import NamedTuple

from appliance.cluster.pki.certificates import warning_days
from appliance.common.absence_reasons import format_names
from appliance.common.ids import NodeName
from appliance.common.problems import cluster as table
from appliance.node.status.formatting import SECONDS_PER_DAY, format_duration, format_expiry
from appliance.node.status.problem_views import for_host, report
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import DiskView, Status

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
            problem = for_host(table.LOW_DISK, status, node)
            yield report(problem, node=node, megabytes=round(disk.free / 1e6))

    yield from _clock_problems(status)
    yield from _certificate_problems(status)


def _cluster_name_problems(status: Status) -> Iterator[ProblemView]:
    mismatched = cluster_name_mismatches(status)
    if not mismatched:
        return

    names = {node: view.cluster for node, view in status.nodes.items() if view.cluster is not None}
    name_counts = Counter(names.values())
    usual_name, count = name_counts.most_common()[0]
    has_majority = 2 * count > len(names)
    if has_majority:
        for node, name in sorted(names.items()):
            if name != usual_name:
                yield report(table.OTHER_CLUSTER_NAME, node=node, name=name, usual_name=usual_name)
    else:
        listing = ", ".join(f"{name} on {node}" for node, name in sorted(names.items()))
        yield report(table.CLUSTER_NAMES_DIFFER, names=listing)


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

        offsets = self.offsets_s.values()
        spread_s = max(offsets, default=0.0) - min(offsets, default=0.0)
        return dict.fromkeys(self.offsets_s, spread_s)


def compute_clock_skew(status: Status) -> ClockSkew:
    """Compare the clocks of the nodes that are up."""
    ahead_s = {}
    for node, view in status.nodes.items():
        is_up = node == status.node or status.peers.get(node) == "up"
        if is_up and view.clock_ahead_s is not None:
            ahead_s[node] = view.clock_ahead_s

    median = median_low(ahead_s.values()) if ahead_s else 0.0
    offsets = {node: seconds - median for node, seconds in ahead_s.items()}
    agreeing = sum(1 for offset in offsets.values() if abs(offset) <= MAX_CLOCK_SKEW_S)
    return ClockSkew(offsets_s=offsets, majority_agrees=2 * agreeing > len(offsets))


def _clock_problems(status: Status) -> Iterator[ProblemView]:
    skew = compute_clock_skew(status)
    if skew.majority_agrees:
        for node, offset in sorted(skew.skewed.items()):
            direction = "ahead of" if offset > 0 else "behind"
            yield report(table.CLOCK_SKEWED, node=node, offset=format_duration(abs(offset)), ahead_or_behind=direction)
    elif skew.skewed:
        spread_s = max(skew.skewed.values())
        yield report(table.CLOCKS_DIFFER, nodes=format_names(skew.skewed), offset=format_duration(spread_s))


def _certificate_problems(status: Status) -> Iterator[ProblemView]:
    certificate = status.certificate
    own_days_left = certificate.expires_in_days
    if own_days_left == 0:  # it is rounded to 0 an hour before the expiry
        own_days_left = (certificate.expires_at - status.at) / SECONDS_PER_DAY

    for node, view in status.nodes.items():
        days_left = own_days_left if node == status.node else view.certificate_expires_in_days
        if days_left is not None and days_left < warning_days(view.certificate_lifetime_days):
            stops = node == status.node and days_left <= 0
            yield report(table.CERTIFICATE_EXPIRES, node=node, stops=stops, expires=format_expiry(days_left))

    ca_days_left = (certificate.authority_expires_at - status.at) / SECONDS_PER_DAY
    if ca_days_left < warning_days(certificate.authority_lifetime_days, CA_WARNING_DAYS):
        if certificate.has_own_authority:
            problem = table.OWN_AUTHORITY_EXPIRES
        else:
            problem = table.AUTHORITY_EXPIRES
        yield report(problem, member=status.node, stops=ca_days_left <= 0, expires=format_expiry(ca_days_left))
