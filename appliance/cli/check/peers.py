"""``p2pfl-node check --peers``: tests the path to each peer, and answers the tests of the peers meanwhile."""

import asyncio
import contextlib
import logging
import os
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import click
import msgspec

from appliance.cluster.mesh.dialer import TlsDialer
from appliance.cluster.mesh.listen_address import find_listen_address
from appliance.cluster.mesh.probe import PathProbe, PathReport
from appliance.cluster.mesh.probe_listener import ProbeListener
from appliance.cluster.mesh.proxy_settings import find_proxy_variable, load_proxy
from appliance.cluster.mesh.tcp import TcpDialer
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.absence_reasons import format_names
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.problems.connections import find_path_problem
from appliance.common.routes import Cause, Route
from appliance.common.wrapping import wrap
from appliance.config.cluster_file import ClusterFile
from appliance.config.config import Config
from appliance.node.membership.identities import load_identities
from appliance.protocol.settings import Member, join_host_port
from appliance.sdk.client import NodeApi

RETRY_INTERVAL_S = 2.0
_MAX_LINGER_S = 90.0
"""Bounds the wait for a peer's test that is still in progress when this site's tests end."""
_POLL_INTERVAL_S = 0.1
_REJECTIONS: tuple[Cause, ...] = ("rejected", "broken")
_NO_ANSWER_ADVICE = (
    "{node} answers only while its node or check --peers --wait runs. If one does, check its address, and the "
    "firewalls at both sites."
)
_TCP_ADVICE = "To lift the limits, add these lines to /etc/sysctl.d/90-p2pfl-node.conf, and run sysctl --system:"


def check_peers(config: Config, wait_s: float) -> None:
    """Print a report on each peer. Raises OperatorError if a path that the node needs fails."""
    logging.disable(logging.WARNING)  # rejected connections would interrupt the report
    try:
        with tempfile.TemporaryDirectory(prefix="p2pfl-node.check.") as directory:
            identities = _load_identities(config, trust_file=Path(directory, "trust.pem"))
            check = _PeerCheck(config, identities)
            asyncio.run(check.run(wait_s))
    finally:
        logging.disable(logging.NOTSET)

    click.echo("\n".join(check.format_report()))
    if failed := check.failed_peers:
        raise OperatorError(f"no working path to {format_names(failed)}")


def _load_identities(config: Config, trust_file: Path) -> list[NodeIdentity]:
    """Return the node's identities, each trusting all peers. During a migration, a peer may accept only one."""
    identities = load_identities(config)
    anchors = {}
    file = identities.cluster_file
    if file is not None:
        with contextlib.suppress(OperatorError):  # a running member knows the changes since the file was written
            content = NodeApi(config.state).cluster_file()
            file = msgspec.json.decode(content, type=ClusterFile)
        records = file.latest.anchored_records
        anchors = {name: record.anchor for name, record in records.items() if record.anchor is not None}

    shared = identities.shared
    if shared is None:
        shared_trust = TrustStore(authorities=(), crls=())
    else:
        shared_trust = shared.identity.trust
    trust = replace(shared_trust, anchors=anchors)

    loaded = [files.identity for files in (identities.own, shared) if files is not None]
    for identity in loaded:
        identity.use_trust_store(trust, trust_file)
    return loaded


class _PeerCheck:
    """The tests of all peers. A running node knows their current addresses, and the routes that it has found."""

    def __init__(self, config: Config, identities: list[NodeIdentity]) -> None:
        self._config = config
        self._identities = identities
        self._tcp = TcpDialer(load_proxy(config.network, os.environ), config.network.addresses)
        self._members: Mapping[NodeName, Member] = config.cluster.members
        self._routes: Mapping[NodeName, Route] | None = None  # None unless the node is running
        self._awaits_admission = config.cluster.join and config.cluster.file is not None

        with contextlib.suppress(OperatorError):
            api = NodeApi(config.state)
            view = api.members()
            self._routes = api.active_status().network.routes
            current_members = {**view.voters, **view.learners}
            if current_members:
                self._members = current_members
            if config.node in current_members:
                self._awaits_admission = False

        self._peers = sorted(self._members.keys() - {config.node})
        self._reports: dict[NodeName, PathReport] = {}
        self._probed_by: set[NodeName] = set()
        self._is_listening = False

    @property
    def failed_peers(self) -> list[NodeName]:
        """The peers that should accept connections, and to which no path is known in either direction."""
        return [peer for peer, report in self._reports.items() if report.failure and not self._other_route(peer)]

    def _other_route(self, peer: NodeName) -> str:
        """Describe how a peer is reached without dialing it; an empty string if no other route is known."""
        routes = self._routes or {}
        route = routes.get(peer, Route(kind="none"))
        if route.is_indirect:
            return route.text
        if peer in self._probed_by:
            return Route(kind="inbound").text
        return ""

    def _can_dial(self, peer: NodeName) -> bool:
        if self._members[peer].is_outbound_only:
            return False
        return not self._lacks_trust_anchor(peer)

    def _lacks_trust_anchor(self, peer: NodeName) -> bool:
        """Return whether a peer is a learner, or was admitted after a stopped node's cluster file was written."""
        trust = self._identities[0].peer_trust
        return not trust.authorities and peer not in trust.anchors

    async def run(self, wait_s: float) -> None:
        """Test each path until it works or the time is up, and keep answering until the peers have run their tests."""
        loop = asyncio.get_running_loop()
        dialers = [TlsDialer(identity, self._tcp) for identity in self._identities]
        deadline = loop.time() + wait_s
        dialed = [peer for peer in self._peers if self._can_dial(peer)]

        async with ProbeListener(self._identities[0], self._members) as listener:
            self._probed_by = listener.probed_by
            await self._listen(listener)
            try:
                # One measurement at a time, because they share this site's link.
                measuring = asyncio.Lock()
                tests = [self._test(peer, dialers, deadline, measuring) for peer in dialed]
                reports = await asyncio.gather(*tests)
            finally:
                await self._tcp.sockets.close()
            self._reports = dict(zip(dialed, reports, strict=True))
            await self._wait_for_peers(listener, deadline)

    async def _wait_for_peers(self, listener: ProbeListener, deadline: float) -> None:
        """Wait until the deadline for tests from peers that were not dialed, or are checking, and let them finish."""
        loop = asyncio.get_running_loop()
        expected = {peer for peer in self._peers if peer not in self._reports or self._reports[peer].is_checking}
        while self._is_listening and loop.time() < deadline:
            if expected.issubset(self._probed_by):
                break
            await asyncio.sleep(_POLL_INTERVAL_S)

        linger_deadline = loop.time() + _MAX_LINGER_S
        while listener.is_busy and loop.time() < linger_deadline:  # noqa: ASYNC110 - bounded
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _listen(self, listener: ProbeListener) -> None:
        config = self._config
        address = find_listen_address(config.node, config.me, config.network.listen)
        is_node_running = self._routes is not None
        if address is None or is_node_running:
            return

        try:
            await listener.listen(address.host, address.port)
        except OSError as error:
            click.echo(wrap(f"the peers can't test their paths here: {address.describe_error(error)}", "Warning: "))
        else:
            self._is_listening = True
            click.echo(f"Answering the peers' tests on port {address.port}.")

    async def _test(
        self, peer: NodeName, dialers: list[TlsDialer], deadline: float, measuring: asyncio.Lock
    ) -> PathReport:
        """Test a path until it works or the deadline comes. If the peer rejects one identity, the next is tried."""
        while True:
            for dialer in dialers:
                report = await PathProbe(dialer, peer, self._members[peer]).run(measuring)
                if report.failure is None:
                    return report
                if report.failure.cause not in _REJECTIONS:
                    break

            retry_at = asyncio.get_running_loop().time() + RETRY_INTERVAL_S
            if retry_at > deadline:
                return report
            await asyncio.sleep(RETRY_INTERVAL_S)

    def format_report(self) -> Iterator[str]:
        """Yield the lines of the report."""
        for peer in self._peers:
            member = self._members[peer]
            host, port = self._tcp.get_address(peer, member)
            address = "outbound only" if member.is_outbound_only else join_host_port(host, port)
            yield f"\n{peer} ({address})"
            for step, text in self._rows(peer):
                yield wrap(text, prefix=f"  {step:15}")

        yield from self._format_tcp_settings()

        variable = find_proxy_variable(os.environ)
        if self.failed_peers and variable and self._config.network.proxy is None:
            hint = 'the node ignores it. To use that proxy, set proxy = "environment" under [network] in node.toml.'
            yield "\n" + wrap(f"{variable} is set, but {hint}")

    def _format_tcp_settings(self) -> Iterator[str]:
        """Yield the remedy for the limits of all paths. The settings are not wrapped, so that they can be copied."""
        settings = {limit.setting for report in self._reports.values() for limit in report.limits}
        if settings:
            yield "\n" + wrap(_TCP_ADVICE)
            for setting in sorted(settings):
                yield f"  {setting}"

    def _rows(self, peer: NodeName) -> Iterator[tuple[str, str]]:
        """Yield the heading and the text of each row in the report on a peer."""
        report = self._reports.get(peer)
        route = self._other_route(peer)
        if report is not None:
            yield from report.steps.items()
            for limit in report.limits:
                yield "limit", limit.reason
        elif self._members[peer].is_outbound_only:
            yield "not tested", "run check --peers there"
        else:
            yield "not tested", "it is not a voter yet; repeat later"

        if report is not None and report.failure:
            problem = find_path_problem(report.failure)
            advice = _NO_ANSWER_ADVICE if problem is None else problem.remedy
            if self._awaits_admission and report.failure.cause in _REJECTIONS:
                advice = "{node} accepts {local} only once a majority has admitted it (member add). Repeat this then."
            heading = "failed" if route else "FAILED"
            yield heading, report.failure.text
            yield "remedy", advice.format(node=peer, local=self._config.node)

        if peer in self._probed_by:
            yield "inbound", "its test has reached this site"
        elif route:
            yield "route", route
        elif self._is_listening:
            yield "inbound", "no test from it has arrived, so that direction is untested"
