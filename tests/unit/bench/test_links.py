"""The limited links: rates, loss, delay, firewalls and faults, in real network namespaces."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from bench.links.all_reduce import measure_all_reduce_s
from bench.links.network import Impairment, Link, SiteNamespace, limited_network
from bench.links.throughput import measure_tcp_mbit
from tests.unit.bench.links_helpers import needs_namespaces

pytestmark = needs_namespaces

SERVER = """
import socket
server = socket.create_server(("", 9000))
print(flush=True)
connection, _ = server.accept()
print(flush=True)
connection.recv(1)
"""
CONNECT = "import socket, sys; connection = socket.create_connection((sys.argv[1], 9000), 0.5)"
RECEIVE_DATAGRAMS = """
import socket, time
receiver = socket.socket(type=socket.SOCK_DGRAM)
receiver.bind(("", 9000))
print(flush=True)
try:
    while sent_at := receiver.recv(100):
        print(time.monotonic() - float(sent_at))
        receiver.settimeout(1)
except TimeoutError:
    pass
"""
SEND_DATAGRAMS = """
import socket, sys, time
sender = socket.socket(type=socket.SOCK_DGRAM)
for _ in range(200):
    sender.sendto(str(time.monotonic()).encode(), (sys.argv[1], 9000))
    time.sleep(0.001)
"""


@contextmanager
def listening(site: SiteNamespace, code: str = SERVER) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(site.command(sys.executable, "-c", code), stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            yield process
        finally:
            process.kill()


def connects(source: SiteNamespace, target: SiteNamespace) -> bool:
    with listening(target):
        command = source.command(sys.executable, "-c", CONNECT, target.address)
        return subprocess.run(command, check=False, capture_output=True).returncode == 0


@pytest.mark.release
def test_link_is_limited_in_both_directions_and_removed_afterwards() -> None:
    with limited_network([Link(1000), Link(8)]) as (fast, slow):
        assert 1 < measure_tcp_mbit(fast, slow, 0.5) < 10
        assert 1 < measure_tcp_mbit(slow, fast, 0.5) < 10
        assert 60_000 < slow.sent_bytes() < 3_000_000
    assert not any(Path(f"/proc/{namespace.pid}").exists() for namespace in (fast, slow, fast.hub))


def test_forwarder_drops_and_delays_packets() -> None:
    with (
        limited_network([Link(100)] * 2, Impairment(loss=0.25, delay_s=0.05)) as (sender, receiver),
        listening(receiver, RECEIVE_DATAGRAMS) as process,
    ):
        sender.run(sys.executable, "-c", SEND_DATAGRAMS, receiver.address)
        delays = [float(line) for line in process.communicate()[0].split()]
    assert 130 < len(delays) < 170
    assert 0.05 <= min(delays) < 0.1


@pytest.mark.parametrize(("loss", "offload"), [(0.0, True), (0.0001, False)])
def test_forwarder_gets_large_packets_only_without_losses(loss: float, offload: bool) -> None:
    with limited_network([Link(1000)] * 2, Impairment(loss, delay_s=0.001)) as (sender, receiver):
        measure_tcp_mbit(sender, receiver, 0.2)
        [tap] = json.loads(sender.hub.run("ip", "-json", "-statistics", "link", "show", "tap0"))
    forwarded = tap["stats64"]["tx"]
    assert (forwarded["bytes"] / forwarded["packets"] > 1600) == offload


def test_outbound_only_site_dials_but_accepts_nothing() -> None:
    with limited_network([Link(100), Link(100, outbound_only=True)]) as (reachable, firewalled):
        assert connects(firewalled, reachable)
        assert not connects(reachable, firewalled)


def test_disconnected_site_is_silent_until_reconnected() -> None:
    with limited_network([Link(100)] * 2) as (first, second):
        assert connects(first, second)
        second.set_connected(False)
        assert not connects(first, second)
        second.set_connected(True)
        assert connects(first, second)


def test_cut_connection_is_reset_at_the_other_end() -> None:
    client = f"{CONNECT}; connection.settimeout(30); connection.recv(1)"
    with limited_network([Link(100)] * 2) as (first, second), listening(second) as server:
        command = first.command(sys.executable, "-c", client, second.address)
        with subprocess.Popen(command, stderr=subprocess.PIPE) as process:
            assert server.stdout is not None
            server.stdout.readline()
            second.cut_connections()
            assert b"ConnectionResetError" in process.communicate()[1]


def test_unknown_congestion_control_is_an_error() -> None:
    with pytest.raises(OperatorError, match="failed"), limited_network([Link(1)], congestion_control="none-such"):
        pass


@pytest.mark.release
def test_all_reduce_on_plain_tcp_is_limited_by_the_links() -> None:
    with limited_network([Link(20)] * 3) as sites:
        round_s = measure_all_reduce_s(sites, 1.5, warm_up=1, rounds=1, timeout_s=60)
    bound_s = 2 * 2 / 3 * 8 * 1.5 / 20
    assert round_s > 0.8 * bound_s  # the token bucket allows a short burst
