"""Node reports (version, clock, disk, certificate) for the operators of all sites, and checks on peers.

Reports are unverified and are shown as the peer's own claims. Only ``lacks`` and ``problems`` (the site can't
train) affect a decision: whether a leader could complete a round, and so whether to replace a stalled one.
``programs`` tells the scheduler which studies can share the site.
"""

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from msgspec.structs import replace

from appliance.common.fault_registry import Fault
from appliance.common.ids import Monotonic, NodeName
from appliance.common.problems.faults import RUNNING_TWICE
from appliance.federation.runtime.executor import Executor
from appliance.federation.runtime.service_interfaces import Mesh
from appliance.node.status.formatting import SECONDS_PER_DAY
from appliance.protocol.messages import NodeReport
from appliance.protocol.settings import Member
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.status import DiskView, NodeView
from appliance.site.client import INSTALLED_STATE_DIR

REPORT_INTERVAL_S = 60.0
_SYSTEMD_VARIABLES = frozenset({"NOTIFY_SOCKET", "INVOCATION_ID"})


def is_service(state: Path) -> bool:
    """Return whether systemd runs this process as the installed service.

    Both the state directory and systemd's two environment variables must match: a container uses the same directory,
    and a shell may have inherited one of the variables.
    """
    return state == INSTALLED_STATE_DIR and all(name in os.environ for name in _SYSTEMD_VARIABLES)


@dataclass(frozen=True, slots=True)
class _ReceivedReport:
    """A peer's latest report. ``ahead_s``: the seconds by which its clock was ahead in each of the last two reports."""

    report: NodeReport
    ahead_s: tuple[float, ...]


class PeerReports:
    """Stores the latest report of each peer, and schedules this node's own reports."""

    def __init__(self) -> None:
        self._received: dict[NodeName, _ReceivedReport] = {}
        self._upgraded: set[NodeName] = set()
        self._next_broadcast = Monotonic(float("-inf"))
        self._announced_ability: object = None

    def on_report(self, peer: NodeName, report: NodeReport, now: datetime) -> None:
        """Record a peer's report."""
        previous = self._received.get(peer)
        if previous is None or previous.report.version != report.version:
            self._upgraded.add(peer)

        latest_ahead_s = report.at - now.timestamp()
        ahead_s: tuple[float, ...] = (latest_ahead_s,)
        if previous is not None:
            ahead_s = (previous.ahead_s[-1], latest_ahead_s)
        self._received[peer] = _ReceivedReport(report=report, ahead_s=ahead_s)

    @property
    def latest(self) -> Mapping[NodeName, NodeReport]:
        """The latest report of each peer, whether it is up or down."""
        return {peer: received.report for peer, received in self._received.items()}

    def due_recipients(
        self, own_report: NodeReport, peers: Collection[NodeName], came_up: Collection[NodeName], now: Monotonic
    ) -> Collection[NodeName]:
        """Return the peers to which this node should send its report now.

        All peers get the report periodically, and when this site's ability to train changes. In between, it goes only
        to peers that have lost it in a restart: peers that came up, or were upgraded too quickly to be seen as down.
        """
        self._received = {peer: received for peer, received in self._received.items() if peer in peers}
        upgraded = self._upgraded.intersection(peers)
        self._upgraded = set()

        ability_to_train = own_report.lacks, own_report.problems, own_report.readiness, own_report.programs
        if now < self._next_broadcast and ability_to_train == self._announced_ability:
            return upgraded.union(came_up)

        self._next_broadcast = Monotonic(now + REPORT_INTERVAL_S)
        self._announced_ability = ability_to_train
        return peers

    def views(self, local_node: NodeName, own_report: NodeReport, membership: MembersView) -> dict[NodeName, NodeView]:
        """Return a view of each node, with its address and its latest report."""
        members: Mapping[NodeName, Member] = {**membership.voters, **membership.learners}
        views = {node: NodeView(address=_address(member)) for node, member in members.items()}

        reports = dict(self._received)
        reports[local_node] = _ReceivedReport(report=own_report, ahead_s=(0.0,))
        for node, received in reports.items():
            # A report can queue behind a model transfer, which makes the sender's clock appear slow. Of the last two
            # measurements, use the less delayed one.
            ahead_s = max(received.ahead_s)
            view = views.get(node, NodeView())
            views[node] = _with_report(view, received.report, ahead_s, now=own_report.at)
        return dict(sorted(views.items()))


def _with_report(view: NodeView, report: NodeReport, ahead_s: float, now: float) -> NodeView:
    disk = None
    if report.disk_total:
        disk = DiskView(free=report.disk_free, total=report.disk_total)
    days_left = (report.certificate_ends - now) / SECONDS_PER_DAY

    return replace(
        view,
        cluster=report.cluster,
        version=report.version,
        disk=disk,
        certificate_expires_in_days=round(days_left, 1),
        certificate_lifetime_days=report.certificate_days or None,
        clock_ahead_s=round(ahead_s, 1),
        lacks=report.lacks,
        is_service=report.is_service,
    )


def _address(member: Member) -> str:
    host = f"[{member.host}]" if ":" in member.host else member.host
    return f"{host}:{member.mesh_port}"


def check_duplicate_identities(mesh: Mesh, executor: Executor) -> None:
    """Report a fault for as long as two machines use the same node identity."""
    duplicates = sorted(mesh.streams.duplicate_nodes)
    if not duplicates:
        executor.clear_fault("copy")
        return

    names = " and ".join(duplicates)
    are = "is" if len(duplicates) == 1 else "are"
    executor.faults.report(Fault(RUNNING_TWICE, nodes=names, are=are))
