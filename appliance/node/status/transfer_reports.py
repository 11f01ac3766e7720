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
"""Besides the leader, this many peers get each report, in turn, so that traffic is linear in the cluster's size."""

_SPARE_INTERVALS = 3
"""A peer's report stays valid for this many intervals after its next report was due."""
_IDLE = TransferReport(done=0, total=0, bytes_per_s=0)


class TransferReporter(Handler):
    """Feeds ``NodeCore.transfer`` and the status with the transfers of all nodes. Runs on the event loop."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._received: dict[NodeName, tuple[TransferReport, Monotonic]] = {}
        self._informed: dict[NodeName, None] = {}
        """The peers that were last told that this node is busy, the least recently informed first."""
        self._next_report_at = context.clock()
        self.congestion = CongestionGrace()

    def on_report(self, peer: NodeName, report: TransferReport) -> None:
        """Record a peer's report, and tell the core if the peer has made progress."""
        previous = _IDLE
        if peer in self._received:
            previous, _ = self._received[peer]
        now = self._clock()
        self._received[peer] = report, now

        is_receiving = report.total and report.done != previous.done
        if report.is_computing or is_receiving:
            self._core.transfer.observe(peer, now)

        continues_transfer = previous.total and report.done > previous.done
        if continues_transfer and report.bytes_per_s:
            transfer_s = report.done / report.bytes_per_s
            self.congestion.observe(transfer_s, now)

    def tick(self) -> None:
        """Pass this node's own observations to the core, and send a report if one is due."""
        core = self._core
        meter = self._mesh.transfers.meter
        now = self._clock()

        core.transfer.last_message_duration_s = meter.last_message_duration_s
        progressed_at = now if self._is_computing else meter.moved_at
        core.transfer.observe(core.node, progressed_at)
        for peer, received_at in meter.received_at.items():
            core.transfer.observe(peer, received_at)
        longest_s = max((transfer.moving_s for transfer in meter.transfers), default=0.0)
        self.congestion.observe(longest_s, now)

        # The leader could trace an envelope to its author if relays told it when they receive one.
        reportable = (transfer for transfer in meter.transfers if core.is_leading or not transfer.is_anonymous)
        report = self._summarize(reportable)
        if report == _IDLE:
            if self._informed:
                self._mesh.broadcast(report, to=self._informed)
                self._informed = {}
        elif now >= self._next_report_at:
            self._next_report_at = Monotonic(now + REPORT_INTERVAL_S)
            self._send_in_turn(report)

    def _send_in_turn(self, report: TransferReport) -> None:
        """Send a report to the leader, and to the peers that have gone without a report for longest."""
        uninformed = set(self._mesh.peers) - self._informed.keys()
        in_turn = [*sorted(uninformed), *self._informed]
        if self._core.is_leading:
            # A sealed update is resent unless the leader reports progress, so the leader informs all.
            recipients = in_turn
        else:
            leader = self._core.leader or ""
            recipients = [*in_turn[:PEERS_PER_REPORT], leader]

        skipped = [peer for peer in self._informed if peer not in recipients]
        self._informed = dict.fromkeys(skipped + recipients)
        self._mesh.broadcast(report, to=recipients)

    @property
    def _is_computing(self) -> bool:
        return self._executor.busy_s >= REPORT_INTERVAL_S

    def _summarize(self, transfers: Iterable[Transfer]) -> TransferReport:
        """Add up the transfers that have lasted for at least one report interval."""
        long_transfers = [transfer for transfer in transfers if transfer.age_s >= REPORT_INTERVAL_S]
        done = sum(min(transfer.done, transfer.total) for transfer in long_transfers)
        total = sum(transfer.total for transfer in long_transfers)
        rate = round(sum(transfer.bytes_per_s for transfer in long_transfers))
        downloads = [transfer.download for transfer in long_transfers if transfer.download]

        slow_peers: set[NodeName] = set()
        for transfer in long_transfers:
            slow_peers.update(transfer.slow_peers)

        return TransferReport(
            done=done,
            total=total,
            bytes_per_s=rate,
            is_computing=self._is_computing,
            waits_for=tuple(sorted(slow_peers)) if slow_peers else UNSET,
            download=downloads[0] if downloads else UNSET,
        )

    def reports(self) -> dict[NodeName, TransferReport]:
        """Return the current report of each node that has incoming transfers."""
        now = self._clock()
        peers = self._mesh.peers
        intervals_between_reports = len(peers) / PEERS_PER_REPORT
        max_age_s = REPORT_INTERVAL_S * (_SPARE_INTERVALS + intervals_between_reports)

        reports = {}
        for peer, (report, received_at) in self._received.items():
            if peer in peers and now < received_at + max_age_s:
                reports[peer] = report
        reports[self._core.node] = self._summarize(self._mesh.transfers.meter.transfers)
        return {node: report for node, report in reports.items() if report.total}

    def views(self) -> dict[NodeName, TransferView]:
        return {node: _view(report) for node, report in self.reports().items()}


def _view(report: TransferReport) -> TransferView:
    done = min(report.done, report.total)
    left_s = None
    if report.bytes_per_s:
        bytes_left = report.total - done
        left_s = round(bytes_left / report.bytes_per_s, 1)
    return TransferView(done=done, total=report.total, bytes_per_s=report.bytes_per_s, left_s=left_s)
