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
            yield report(for_host(table.LOW_DISK, status, node), node=node, megabytes=round(disk.free / 1e6))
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
            yield report(table.OTHER_CLUSTER_NAME, node=node, name=names[node], usual_name=majority_name)
        return
    yield report(table.CLUSTER_NAMES_DIFFER, names=", ".join(f"{names[node]} on {node}" for node in sorted(names)))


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
            direction = "ahead of" if offset > 0 else "behind"
            yield report(table.CLOCK_SKEWED, node=node, offset=format_duration(abs(offset)), ahead_or_behind=direction)
    elif skew.skewed:
        spread = format_duration(max(skew.skewed.values()))
        yield report(table.CLOCKS_DIFFER, nodes=format_names(skew.skewed), offset=spread)


def _certificate_problems(status: Status) -> Iterator[ProblemView]:
    # ``expires_in_days`` is rounded to 0 an hour before the expiry.
    own_days_left = status.certificate.expires_in_days or (status.certificate.expires_at - status.at) / SECONDS_PER_DAY
    for node, view in status.nodes.items():
        days_left = own_days_left if node == status.node else view.certificate_expires_in_days
        if days_left is not None and days_left < warning_days(view.certificate_lifetime_days):
            stops = node == status.node and days_left <= 0
            yield report(table.CERTIFICATE_EXPIRES, node=node, stops=stops, expires=format_expiry(days_left))
    days_left = (status.certificate.authority_expires_at - status.at) / SECONDS_PER_DAY
    if days_left < warning_days(status.certificate.authority_lifetime_days, CA_WARNING_DAYS):
        problem = table.OWN_AUTHORITY_EXPIRES if status.certificate.has_own_authority else table.AUTHORITY_EXPIRES
        yield report(problem, member=status.node, stops=days_left <= 0, expires=format_expiry(days_left))
