"""Node reports (version, clock, disk, certificate) for the operators of all sites, and checks on peers.

Reports are unverified and are shown as the peer's own claims. Only ``lacks`` affects a decision: whether a leader could
complete a round.
"""

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from msgspec.structs import replace

from appliance import __version__
from appliance.common.absence import listed
from appliance.common.errors import OperatorError
from appliance.common.ids import Monotonic, NodeName
from appliance.common.settings import Member
from appliance.common.study import Study
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.interfaces import Mesh
from appliance.operator.formatting import SECONDS_A_DAY
from appliance.operator.views import DiskView, MembersView, NodeView
from appliance.protocol.messages import NodeReport
from appliance.protocol.requests import Change, Finalize, Request
from appliance.protocol.versioning import PROTOCOL, news_in
from appliance.site.client import INSTALLED

REPORT_EVERY_S = 60.0


def is_service(state: Path) -> bool:
    """Return whether systemd runs this process as the installed service.

    A container has the same state directory, and a shell may have inherited one of the variables, but not both.
    """
    return state == INSTALLED and {"NOTIFY_SOCKET", "INVOCATION_ID"} <= os.environ.keys()


def condition_of(
    cluster: str, state: Path, *, now: datetime, certificate_ends: datetime, disk: DiskView | None, missing: str | None
) -> NodeReport:
    """Build this node's report. ``missing``: the reason why its trainer can't train, if any."""
    return NodeReport(
        cluster,
        __version__,
        at=max(0.0, now.timestamp()),
        certificate_ends=certificate_ends.timestamp(),
        disk_free=0 if disk is None else disk.free,
        disk_total=0 if disk is None else disk.total,
        lacks="trainer" if missing == "trainer" else "task" if missing == "task" else None,
        is_service=is_service(state),
    )


@dataclass(frozen=True, slots=True)
class _Heard:
    """A peer's latest report. ``ahead_s``: its clock offset, measured from the last two reports."""

    condition: NodeReport
    ahead_s: tuple[float, ...]


class PeerReports:
    """Stores the latest report of each peer, and schedules this node's own."""

    def __init__(self) -> None:
        self._heard: dict[NodeName, _Heard] = {}
        self._upgraded: set[NodeName] = set()
        self._next = Monotonic(float("-inf"))
        self._lacked: str | None = None

    def take(self, peer: NodeName, condition: NodeReport, now: datetime) -> None:
        """Record a peer's report."""
        before = self._heard.get(peer)
        if before is None or before.condition.version != condition.version:
            self._upgraded.add(peer)
        ahead = condition.at - now.timestamp()
        self._heard[peer] = _Heard(condition, (*(before.ahead_s[-1:] if before else ()), ahead))

    @property
    def newest(self) -> Mapping[NodeName, NodeReport]:
        """The latest report of each peer, whether it is up or down."""
        return {peer: heard.condition for peer, heard in self._heard.items()}

    def audience(
        self, mine: NodeReport, peers: Collection[NodeName], came: Collection[NodeName], now: Monotonic
    ) -> Collection[NodeName]:
        """Return the peers that are due a report: all of them periodically, and when trainer availability changes.

        Otherwise only those that came up, or were upgraded too quickly to be seen as down: they have no reports yet.
        """
        self._heard = {peer: heard for peer, heard in self._heard.items() if peer in peers}
        new, self._upgraded = self._upgraded.intersection(peers), set()
        if now < self._next and mine.lacks == self._lacked:
            return new.union(came)
        self._next, self._lacked = Monotonic(now + REPORT_EVERY_S), mine.lacks
        return peers

    def views(self, me: NodeName, mine: NodeReport, places: MembersView) -> dict[NodeName, NodeView]:
        """Return a view of each node, with its address and its latest report."""
        members: Mapping[NodeName, Member] = {**places.voters, **places.learners}
        found = {node: NodeView(address=_address(member)) for node, member in members.items()}
        # A report can queue behind a model transfer, which makes the sender's clock appear slow. Of the last two
        # measurements, use the less delayed one.
        for node, heard in {**self._heard, me: _Heard(mine, (0.0,))}.items():
            found[node] = _view(found.get(node, NodeView()), heard.condition, max(heard.ahead_s), mine.at)
        return dict(sorted(found.items()))


def _view(view: NodeView, said: NodeReport, ahead_s: float, now: float) -> NodeView:
    return replace(
        view,
        cluster=said.cluster,
        version=said.version,
        disk=DiskView(said.disk_free, said.disk_total) if said.disk_total else None,
        certificate_expires_in_days=round((said.certificate_ends - now) / SECONDS_A_DAY, 1),
        clock_ahead_s=round(ahead_s, 1),
        lacks=said.lacks,
        is_service=said.is_service,
    )


def _address(member: Member) -> str:
    host = f"[{member.host}]" if ":" in member.host else member.host
    return f"{host}:{member.mesh_port}"


def check_twins(mesh: Mesh, errands: Executor) -> None:
    """Report a fault for as long as two machines use the same node identity."""
    twins = sorted(mesh.twins)
    if not twins:
        errands.mended("copy")
        return
    what = f"{' and '.join(twins)} {'is' if len(twins) == 1 else 'are'} running twice, causing disconnects"
    todo = "the node's directory was copied to another machine; stop the copy, and give it its own name and key"
    errands.failed("copy", OperatorError(f"{what}: {todo}"))


class PeerVersions:
    """Gates features on the committed protocol version. The versions that peers report only refine the error."""

    def __init__(self, core: NodeCore, mesh: Mesh, conditions: PeerReports) -> None:
        self._core = core
        self._mesh = mesh
        self._conditions = conditions

    def check(self, asked: Study | Request | Change) -> None:
        """Raise OperatorError if the cluster's protocol version is too old for a study or a request."""
        is_finalize = isinstance(asked, Finalize)
        needs = {f"protocol {PROTOCOL}": PROTOCOL} if is_finalize else news_in(asked)
        for what, since in needs.items():
            if since <= self._core.studies.protocol:
                continue
            if old := {peer for peer in self._mesh.peers if self._mesh.protocols.get(peer, 1) < since}:
                raise OperatorError(self._too_old(what, old))
            if not is_finalize:
                raise OperatorError(f"{what} needs protocol {since}: p2pfl-node member finalize")

    def _too_old(self, what: str, old: set[NodeName]) -> str:
        versions = {peer: said.version for peer, said in self._conditions.newest.items() if peer in old}
        if silent := old - versions.keys():
            return (
                f"{what} is a new feature, and the version of {listed(silent)} is not known yet: start "
                "p2pfl-node there, or retry in a minute"
            )
        if len(old) > 1:
            return f"{listed(old)} run versions that don't support {what}: upgrade them first"
        return f"{listed(old)} runs {listed(versions.values())}, which doesn't support {what}: upgrade it first"
