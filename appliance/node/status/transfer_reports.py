"""Tells the peers how this node's transfers progress, and records what they report.

Reports are unverified. They are displayed, and they extend timeouts, but never beyond a limit.
"""

from collections.abc import Iterable

from msgspec import UNSET

from appliance.cluster.mesh.meter import Transfer
from appliance.common.ids import Monotonic, NodeName
from appliance.common.timing import CongestionGrace
from appliance.federation.runtime.handler import Context, Handler
from appliance.protocol.transfer_messages import TransferReport
from appliance.sdk.views.status import TransferView

REPORT_INTERVAL_S = 1.0
"""The interval of reports to the leader. Shorter transfers are not reported at all."""
PEERS_PER_REPORT = 5
"""The number of other peers that get each report, in turn, so that reports do not grow with the square of the size."""

_IDLE = TransferReport(0, 0, 0)


class TransferReporter(Handler):
    """Feeds ``NodeCore.transfer`` and the status with the transfers of all nodes. Runs on the event loop."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._received: dict[NodeName, tuple[TransferReport, Monotonic]] = {}
        self._informed: dict[NodeName, None] = {}
        """The peers that take this node to be busy, the least recently informed first."""
        self._next_report_at = context.clock()
        self.congestion = CongestionGrace()

    def on_report(self, peer: NodeName, report: TransferReport) -> None:
        previous, now = self._received.get(peer, (_IDLE,))[0], self._clock()
        self._received[peer] = report, now
        if report.is_computing or (report.total and report.done != previous.done):
            self._core.transfer.observe(peer, now)
        if report.bytes_per_s and previous.total and report.done > previous.done:
            self.congestion.observe(report.done / report.bytes_per_s, now)

    def tick(self) -> None:
        """Pass this node's own observations to the core, and send a report if one is due."""
        core, meter, now = self._core, self._mesh.transfers.meter, self._clock()
        core.transfer.message_s = meter.message_s
        core.transfer.observe(core.node, now if self._is_computing else meter.moved_at)
        for peer, at in meter.received_at.items():
            core.transfer.observe(peer, at)
        self.congestion.observe(max((each.moving_s for each in meter.transfers), default=0.0), now)
        # The leader could trace an envelope to its author if relays told it when they receive one.
        report = self._summarize(each for each in meter.transfers if core.is_leading or not each.is_anonymous)
        if report == _IDLE and self._informed:
            self._mesh.broadcast(report, to=self._informed)
            self._informed = {}
        elif report != _IDLE and now >= self._next_report_at:
            self._next_report_at = Monotonic(now + REPORT_INTERVAL_S)
            in_turn = [*sorted(set(self._mesh.peers) - self._informed.keys()), *self._informed]
            # A sealed update is resent unless the leader reports progress, so the leader informs all.
            recipients = in_turn if core.is_leading else [*in_turn[:PEERS_PER_REPORT], core.leader or ""]
            self._informed = dict.fromkeys([*(peer for peer in self._informed if peer not in recipients), *recipients])
            self._mesh.broadcast(report, to=recipients)

    @property
    def _is_computing(self) -> bool:
        return self._executor.busy_s >= REPORT_INTERVAL_S

    def _summarize(self, transfers: Iterable[Transfer]) -> TransferReport:
        long = [each for each in transfers if each.age_s >= REPORT_INTERVAL_S]
        done, total = sum(min(each.done, each.total) for each in long), sum(each.total for each in long)
        rate, slow = round(sum(each.bytes_per_s for each in long)), (peer for each in long for peer in each.slow_peers)
        download = next((each.download for each in long if each.download), None) or UNSET
        return TransferReport(done, total, rate, self._is_computing, tuple(sorted(set(slow))) or UNSET, download)

    def reports(self) -> dict[NodeName, TransferReport]:
        """Return the current report of each node that has incoming transfers."""
        now, peers = self._clock(), self._mesh.peers
        max_age_s = REPORT_INTERVAL_S * (3 + len(peers) / PEERS_PER_REPORT)
        reports = {
            peer: report for peer, (report, at) in self._received.items() if peer in peers and now < at + max_age_s
        }
        reports[self._core.node] = self._summarize(self._mesh.transfers.meter.transfers)
        return {node: report for node, report in reports.items() if report.total}

    def views(self) -> dict[NodeName, TransferView]:
        return {node: _view(report) for node, report in self.reports().items()}


def _view(report: TransferReport) -> TransferView:
    done = min(report.done, report.total)
    left_s = round((report.total - done) / report.bytes_per_s, 1) if report.bytes_per_s else None
    return TransferView(done, report.total, report.bytes_per_s, left_s)
