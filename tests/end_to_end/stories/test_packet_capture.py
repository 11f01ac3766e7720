"""Invariant 7 on the wire: a packet capture of complete rounds contains no weights and no private keys."""

import os
import random
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from appliance.cluster.crypto.envelope.header import FORMAT_VERSION, MAGIC, EnvelopeKind, Header, format_header
from appliance.protocol.settings import ExchangeName
from tests.end_to_end.conftest import MakeCluster
from tests.end_to_end.process.capture import TCP, UDP, Capture
from tests.end_to_end.process.cluster import Cluster, plan
from tests.end_to_end.process.waiting import until

NODES = 3
ROUNDS = 3
MIN_KEYS: dict[ExchangeName, int] = {"sealed": 3 * NODES * ROUNDS, "sum": 2 * NODES + 3 * 2}
"""Two secrets for each node, and three numbers for each RSA key. With ``sum``, only the two leaders must make one."""
SLICE = 32
SLICES_PER_MODEL = 20
"""Each slice takes one pass over the whole capture."""
ENVELOPE_START = re.compile(MAGIC + bytes([FORMAT_VERSION]) + b"..." + bytes(4), re.DOTALL)
"""A header up to the high half of its term. The magic alone is so short that ciphertext contains it by chance."""
IN_NAMESPACE = "P2PFL_TEST_IN_ITS_OWN_NETWORK"


@pytest.mark.parametrize("exchange", [pytest.param("sealed", marks=pytest.mark.release), "sum"])
def test_no_weight_and_no_private_key_is_on_the_wire(make_cluster: MakeCluster, exchange: ExchangeName) -> None:
    cluster = make_cluster(plan(NODES, exchange=exchange))
    ports = {node.config.me.mesh_port for node in cluster.nodes.values()}
    try:
        capture = Capture(ports)
    except PermissionError:
        _rerun_in_namespace(exchange)
        return
    with capture:
        secrets = _train_and_collect_secrets(cluster, exchange)
        lost = capture.dropped_packets()
        if lost and IN_NAMESPACE in os.environ:
            pytest.skip(f"{lost} packets were lost: net.core.rmem_max is too small for a capture without root")
        assert lost == 0, "packets were lost: the search would prove nothing"
        streams = capture.payloads(TCP)
        assert capture.payloads(UDP) == b"", "all traffic between nodes uses TLS"
        _check_capture_is_complete(capture, streams, cluster)
        assert not ENVELOPE_START.search(streams), "an envelope is seen: it was not in TLS"
        for description, needle in secrets:
            assert needle not in streams, f"{description} is on the mesh in the clear"
        _check_positive_control(capture, secrets, cluster)


def _train_and_collect_secrets(cluster: Cluster, exchange: ExchangeName) -> list[tuple[str, bytes]]:
    """Train across a leader change, and return the secrets that must not appear on the wire."""
    for node in cluster.nodes.values():
        node.module = "tests.end_to_end.process.key_logging_node"
    cluster.start()
    leader = cluster.wait_leader()
    secrets: dict[bytes, str] = {}
    untrained = exchange == "sum"  # the first round only collects sample counts
    for version in range(1, ROUNDS + untrained + 1):
        cluster.wait_version(version)
        secrets.update(
            {needle: description for description, needle in _weights(cluster)}
        )  # models and updates are soon removed
        if version == ROUNDS // 2:
            leader.api.resign()
            until(lambda: leader.status() is not None and cluster.leader() not in {None, leader}, "a new leader")
    secrets.update({needle: description for description, needle in _weights(cluster)})
    keys = list(_keys(cluster))
    assert len(keys) >= MIN_KEYS[exchange], "the keys that the nodes made are not known"
    assert len(secrets) > 3 * SLICES_PER_MODEL
    return [*((description, needle) for needle, description in secrets.items()), *keys]


def _weights(cluster: Cluster) -> Iterator[tuple[str, bytes]]:
    for node in cluster.nodes.values():
        for file in [*node.config.state.glob("models/*"), *node.config.state.glob("update/*")]:
            try:
                content = file.read_bytes()
            except FileNotFoundError:  # its round was committed a moment ago
                continue
            rng = random.Random(file.name)
            for _ in range(SLICES_PER_MODEL if len(content) > 10**5 else 0):
                start = rng.randrange(2000, len(content) - SLICE)
                part = content[start : start + SLICE]
                if len(set(part)) > SLICE // 2:  # not zeros, nor one number again and again
                    yield f"a weight of {file.parent.name}/{file.name[:12]}", part


def _keys(cluster: Cluster) -> Iterator[tuple[str, bytes]]:
    for node in cluster.nodes.values():
        key = load_pem_private_key(node.config.identity.private_key.read_bytes(), None)
        assert isinstance(key, EllipticCurvePrivateKey)
        yield f"the TLS key of {node.name}", key.private_numbers().private_value.to_bytes(32, "big")
        yield f"the seed of {node.name}'s tokens", (node.config.state / "tokens.seed").read_bytes()
        for line in (node.folder / "keys.txt").read_text().splitlines():
            yield f"an RSA key that {node.name} made", bytes.fromhex(line)


def _check_capture_is_complete(capture: Capture, streams: bytes, cluster: Cluster) -> None:
    mesh = {node.config.me.mesh_port for node in cluster.nodes.values()}
    hellos = [flow for flow, part in capture.flows.items() if flow[2] in mesh and part[:2] == b"\x16\x03"]
    assert len(hellos) >= NODES * (NODES - 1), "each node calls each of the others"
    assert len(streams) > ROUNDS * (NODES - 1) * 2 * 1.5 * 10**6, "each round has updates and proposed models of 1.6 MB"


def _check_positive_control(capture: Capture, secrets: list[tuple[str, bytes]], cluster: Cluster) -> None:
    """Positive control: the same search finds a secret and an envelope that are sent in the clear."""
    needle = secrets[0][1]
    header = Header(kind=EnvelopeKind.PROPOSED, term=2, round=3, key_id=bytes(32), salt=bytes(16), wrapped=b"")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.sendto(format_header(header) + needle, ("127.0.0.1", cluster["node0"].config.me.mesh_port))
    until(lambda: needle in capture.payloads(UDP), "the search finds what is in the clear")
    assert ENVELOPE_START.search(capture.payloads(UDP))


def _rerun_in_namespace(exchange: ExchangeName) -> None:
    """Rerun this test in its own network namespace, where it may capture packets, if the kernel allows that."""
    if IN_NAMESPACE in os.environ:
        pytest.skip("raw sockets are not allowed here, not even in a network namespace of one's own")
    test = f"{Path(__file__).resolve()}::{test_no_weight_and_no_private_key_is_on_the_wire.__name__}[{exchange}]"
    inner = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", test]
    command = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *inner]
    if subprocess.run([*command[:3], "true"], capture_output=True, check=False).returncode:
        pytest.skip("raw sockets are not allowed here, and neither are network namespaces")
    result = subprocess.run(
        command, env={**os.environ, IN_NAMESPACE: "yes"}, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout
    if " passed" not in result.stdout:
        pytest.skip("raw sockets are not allowed here, not even in a network namespace of one's own")
