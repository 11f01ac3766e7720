"""Probes of the path to a peer, and the causes that they find."""

import asyncio
import contextlib
import os
import shutil
import ssl
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import aiohttp
import pytest
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from appliance.cluster.mesh import path_diagnosis, server
from appliance.cluster.mesh import probe as probe_module
from appliance.cluster.mesh.dialer import TlsDialer
from appliance.cluster.mesh.probe import MAX_PROBE_BYTES, PROBE_PATH, PathProbe
from appliance.cluster.mesh.tcp_limits import TcpLimit
from appliance.common.routes import Failure
from tests.proxies import inspector
from tests.unit.cluster.mesh.loopback_cluster import until
from tests.unit.cluster.mesh.proxy_helpers import resolve_with


async def probe(cluster, member=None, identity=None):
    dialer = TlsDialer(identity or cluster.identity("node0"))
    try:
        return await PathProbe(dialer, "node1", member or cluster.members["node1"]).run(asyncio.Lock())
    finally:
        await dialer.tcp.sockets.close()


async def test_running_node_answers_all_steps(cluster):
    async with cluster.mesh("node1"):
        report = await probe(cluster)
    assert (list(report.steps), report.failure) == (["name", "TCP", "TLS", "large packets", "throughput"], None)


@pytest.mark.parametrize(("answered", "last_step"), [(0, "TLS"), (3, "large packets")])
async def test_http_error_fails_the_probe(cluster, monkeypatch, answered, last_step):
    answer_probe = server.answer_probe
    requests = []

    async def fail_later(request):
        requests.append(request)
        response = await answer_probe(request)
        return response if len(requests) <= answered else web.Response(status=503)

    monkeypatch.setattr(server, "answer_probe", fail_later)
    async with cluster.mesh("node1"):
        report = await probe(cluster)
    assert report.failure
    assert list(report.steps)[-1] == last_step
    assert len(requests) == answered + 1


@contextlib.asynccontextmanager
async def delayed_route(member, delay_s):
    """Yield an address that leads to a member, and whose replies arrive late."""
    loop = asyncio.get_running_loop()
    tasks = set()

    async def copy(reader, writer, seconds):
        with contextlib.suppress(OSError):
            while chunk := await reader.read(2**20):
                loop.call_later(seconds, writer.write, chunk)
        writer.transport.abort()

    async def forward(reader, writer):
        tasks.add(asyncio.current_task())
        remote_reader, remote_writer = await asyncio.open_connection(member.host, member.mesh_port)
        await asyncio.gather(copy(reader, remote_writer, 0), copy(remote_reader, writer, delay_s))

    async with await asyncio.start_server(forward, "127.0.0.1", 0) as server:
        yield replace(member, mesh_port=server.sockets[0].getsockname()[1])
        await asyncio.gather(*tasks)


@pytest.mark.slow
async def test_throughput_of_long_path_exceeds_one_probe_per_round_trip(cluster, monkeypatch):
    measured = []
    limit = TcpLimit("full", "setting")

    def find_limits(throughput):
        measured.append(throughput)
        return [limit]

    monkeypatch.setattr(probe_module, "find_tcp_limits", find_limits)
    monkeypatch.setattr(probe_module, "MAX_PROBE_BYTES", 20_000)
    monkeypatch.setattr(probe_module, "_MAX_LONG_PATH_BYTES", 1_000_000)
    async with cluster.mesh("node1"), delayed_route(cluster.members["node1"], delay_s=0.05) as member:
        report = await probe(cluster, member)

    [throughput] = measured
    assert throughput.round_trip_s >= 0.05
    assert min(throughput.upload, throughput.download) > 2 * 20_000 / 0.05
    assert report.limits == [limit]


async def test_other_members_certificate_is_not_taken_for_inspection(cluster):
    async with cluster.mesh("node2"):
        assert (await probe(cluster, cluster.members["node2"])).failure.cause == "peer-certificate"


async def test_expired_crl_is_named(cluster):
    identity, ca, now = cluster.identity("node0"), cluster.authority, datetime.now(UTC)
    builder = x509.CertificateRevocationListBuilder(ca.certificate.subject, now - timedelta(2), now - timedelta(1))
    crl = builder.add_extension(x509.CRLNumber(9), critical=False).sign(ca.key, SHA256())
    identity.use_trust_store(identity.trust.with_crl(crl.public_bytes(Encoding.DER)), cluster.directory / "trust.pem")
    async with cluster.mesh("node1"):
        assert (await probe(cluster, identity=identity)).failure.cause == "crl"


@pytest.mark.parametrize("wanted", [str(MAX_PROBE_BYTES + 1), "-1", ""])
async def test_probe_out_of_bounds_is_rejected(cluster, wanted):
    tls, headers = cluster.identity("node0").client_context("node1"), {"p2pfl-reply-bytes": wanted}
    async with (
        cluster.mesh("node1"),
        aiohttp.ClientSession() as session,
        session.post(cluster.url("node1", PROBE_PATH), data=b"x", headers=headers, ssl=tls) as response,
    ):
        assert response.status == 400


@pytest.mark.parametrize(
    ("host", "name", "version"),
    [("127.0.0.1", None, ssl.TLSVersion.TLSv1_3), ("fl.example.", "fl.example", ssl.TLSVersion.TLSv1_2)],
)
async def test_mesh_names_issuer_of_inspector_and_sends_host_as_sni(cluster, monkeypatch, host, name, version):
    monkeypatch.setattr(path_diagnosis, "POLL_INTERVAL_S", 0.02)
    resolve_with(monkeypatch, {"fl.example.": ["127.0.0.1"]})
    member = cluster.members["node1"] = replace(cluster.members["node1"], host=host)
    async with inspector(cluster.directory, member.mesh_port, version) as names, cluster.mesh("node0") as mesh:
        await until(lambda: mesh.unreachable.get("node1", Failure("")).cause == "issuer")
        assert "inspection" in mesh.unreachable["node1"].text
    assert set(names) == {name}


BLACK_HOLE = """
import asyncio, pathlib, subprocess, sys
from appliance.cluster.mesh import dialer
from appliance.cluster.mesh import path_diagnosis
from appliance.cluster.mesh import peer_streams
from appliance.cluster.mesh import probe
from tests.unit.cluster.mesh.loopback_cluster import LoopbackCluster, until

dialer.HANDSHAKE_TIMEOUT_S = peer_streams.HELLO_TIMEOUT_S = probe.REPLY_TIMEOUT_S = 1.0
path_diagnosis.POLL_INTERVAL_S = 0.05
subprocess.run("ip link set lo up mtu 1500 gso_max_segs 1".split(), check=True)
RULES = "table ip t { chain c { type filter hook input priority 0; ip length > 600 drop; }; }"
subprocess.run(["nft", RULES], check=True)

async def main():
    cluster = LoopbackCluster(pathlib.Path(sys.argv[1]), ("node0", "node1"))
    async with cluster.mesh("node0") as mesh, cluster.mesh("node1"):
        await until(lambda: mesh.unreachable)
        print(mesh.unreachable["node1"].cause)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nftables")
def test_mesh_finds_black_hole_in_network_namespace(tmp_path):
    command = ["unshare", "--net", sys.executable, "-c", BLACK_HOLE, tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout.strip() == "mtu", result.stderr
