"""Malicious messages from a member are rejected with a logged reason; rounds continue and the model stays valid.

Malformed TLS, HTTP and datagrams are tested on real sockets, in ``tests/unit/cluster``.
"""

import contextlib
import math
import re
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path
from unittest import mock

import msgspec
import numpy as np
from safetensors.numpy import load, save

from appliance.cluster.crypto.envelope.header import SALT_BYTES, EnvelopeKind, Header, format_header
from appliance.cluster.crypto.envelope.keys import public_der, public_key_id
from appliance.cluster.pki.identity import NodeIdentity
from appliance.federation.sealed.blind_tokens import Token
from appliance.protocol.messages import EnvelopeMessage, TokenRequest, encode
from tests.simulated.virtual.cluster import Cluster, running
from tests.simulated.virtual.impostor import Impostor, UpdateFactory
from tests.simulated.virtual.loop import on_virtual_time

HONEST = ("node0", "node1")


@contextlib.contextmanager
def _counted_as_site(cluster):
    """Count the impostor as live and approving, although it takes no part in consensus."""
    with contextlib.ExitStack() as stack:
        for node in cluster.up.values():
            members = frozenset(cluster.configs)
            stack.enter_context(mock.patch.object(node._services.consensus, "live_peers", return_value=members))
            stack.enter_context(mock.patch.object(node._core.membership, "_has_approved", return_value=True))
        yield


@contextlib.asynccontextmanager
async def cluster_with_impostor(directory: Path) -> AsyncIterator[tuple[Cluster, Impostor]]:
    """Run two honest nodes and the impostor node2. A round stays open until the impostor sends an update."""
    async with running(directory, nodes=3, start=False) as cluster:
        cluster.start(*HONEST)
        await cluster.wait_for_round(1)
        impostor = Impostor(cluster, "node2")
        async with impostor.mesh:
            with _counted_as_site(cluster):
                await cluster.until(lambda: impostor.is_ready)
                yield cluster, impostor
            await cluster.run_rounds(2)
        _assert_healthy(cluster)


def _assert_healthy(cluster: Cluster) -> None:
    """Assert that no node has a fault or floods its log, and that the latest model is finite and better than chance."""
    assert not cluster.faults()
    logged_at = defaultdict(list)
    for line in cluster.log:
        if "once a minute" in line.text:
            logged_at[line.node, line.text].append(line.at)
    for key, times in logged_at.items():
        assert all(later - earlier > 59 for earlier, later in pairwise(times)), (key, times)
    latest = cluster.lineage[-1]
    assert latest.updates <= 3
    assert latest.judged is not None
    assert math.isfinite(latest.judged.loss)
    assert latest.judged.accuracy > 0.5
    model = load(cluster["node0"]._services.models.require(latest.digest, "the latest model"))
    assert all(np.isfinite(array).all() for array in model.values())


@on_virtual_time
async def test_malicious_updates_are_rejected_with_reason(tmp_path: Path) -> None:
    async with cluster_with_impostor(tmp_path) as (cluster, impostor):
        valid = cluster["node1"]._services.models.require(cluster.lineage[-1].digest, "the latest model")
        poisoned = {name: np.full_like(array, np.nan) for name, array in load(valid).items()}
        others = {name: array[..., :1].copy() for name, array in load(valid).items()}
        cases: dict[str, UpdateFactory] = {
            "holds a value that is not finite": lambda: impostor.update(save(poisoned)),
            " is not of shape ": lambda: impostor.update(save(others)),
            "an update must have 1 to": lambda: impostor.update(valid, samples=0),
            "encoded as int8": lambda: impostor.update(valid, encoding="int8"),
            "it was trained on another base model": lambda: impostor.update(valid, base="sha256:" + "0" * 64),
            "it is for another round": lambda: impostor.update(valid, round_=999_999),
            "token: its signature is not valid": lambda: impostor.update(valid, token=Token(bytes(32), bytes(256))),
        }
        for reason, make in cases.items():
            await _assert_rejected(cluster, impostor, make, reason)
        # Not updates at all: random bytes behind an envelope header, and an envelope with random content.
        assert impostor.announcement is not None
        header = Header(
            EnvelopeKind.TO_LEADER, 1, 1, impostor.announcement.key_id, secrets.token_bytes(SALT_BYTES), b"x" * 256
        )
        for _ in range(20):
            impostor.mesh.broadcast(EnvelopeMessage(memoryview(format_header(header) + secrets.token_bytes(1000))))
            impostor.send_sealed(secrets.token_bytes(1000))
        await cluster.until(lambda: cluster.find_logs("rejected an envelope delivered by node2"))


async def _assert_rejected(cluster: Cluster, impostor: Impostor, make: UpdateFactory, reason: str) -> None:
    """Send updates until one arrives in an open round, and assert that its receipt gives the reason."""
    reasons: list[str] = []
    for _ in range(20):
        await cluster.until(lambda: impostor.is_ready)
        impostor.receipts.clear()
        impostor.send_sealed(encode(make()))
        await cluster.until(lambda: impostor.receipts)
        assert all(not receipt.accepted for receipt in impostor.receipts.values()), "a malicious update was accepted"
        reasons += [receipt.reason for receipt in impostor.receipts.values()]
        if any(reason in text and "late" not in text and "no round" not in text for text in reasons):
            return
        await cluster.run(1)
    raise AssertionError(f"no rejection with the reason {reason!r}: {reasons}")


@on_virtual_time
async def test_member_contributes_at_most_one_update_per_round(tmp_path: Path) -> None:
    """Of two valid updates with the same token, at most one is accepted. A second token request is rejected."""
    async with cluster_with_impostor(tmp_path) as (cluster, impostor):
        for _ in range(20):
            await cluster.until(lambda: impostor.is_ready)
            valid = cluster["node1"]._services.models.require(cluster.lineage[-1].digest, "the latest model")
            impostor.receipts.clear()
            for update in (impostor.update(valid), impostor.update(valid)):
                impostor.send_sealed(encode(update))
            await cluster.until(lambda: len(impostor.receipts) == 2)
            receipts = impostor.receipts.values()
            assert sum(receipt.accepted for receipt in receipts) <= 1, "two updates of one member were accepted"
            if any(receipt.reason == "its token was used for another update" for receipt in receipts):
                break
            await cluster.run(1)
        else:
            raise AssertionError("no round accepted the first of two updates")

        round_announcement = impostor.round_announcement
        assert round_announcement is not None
        another = secrets.token_bytes(255).rjust(256, b"\0")
        impostor.mesh.send(
            round_announcement.leader, TokenRequest(round_announcement.term, round_announcement.round, another)
        )
        await cluster.until(lambda: cluster.find_logs("rejected a token request from node2"), within_s=5)


@on_virtual_time
async def test_member_impersonating_leader_is_rejected(tmp_path: Path) -> None:
    async with cluster_with_impostor(tmp_path) as (cluster, impostor):
        announcement, round_announcement = impostor.announcement, impostor.round_announcement
        assert announcement is not None
        assert round_announcement is not None
        key = public_der(impostor.new_key())
        ours = {"leader": "node2", "key_id": public_key_id(key)}
        for term in (announcement.term, 2**61):
            fake_key = msgspec.structs.replace(announcement, term=term, public_key=key, **ours)
            round_ = msgspec.structs.replace(round_announcement, term=term, round=2**61, **ours)
            for statement in (fake_key, round_, fake_key):
                impostor.mesh.broadcast(impostor.signed(statement))
        # In the leader's name with the impostor's signature: first with its own certificate, then with the leader's.
        forged = impostor.signed(announcement)
        leader = NodeIdentity.load(cluster.configs[announcement.leader].identity, announcement.leader)
        impostor.mesh.broadcast(forged)
        impostor.mesh.broadcast(msgspec.structs.replace(forged, certificate=leader.certificate_der))
        await cluster.run(1)
        for name in HONEST:
            reasons = " ".join(reason for receiver, _, reason in cluster.network.rejections if receiver == name)
            assert "node2 claims to lead" in reasons
            assert re.search(r"node2 signed it, .*another leader", reasons)
            assert f"signature of {announcement.leader} is invalid" in reasons
        status = cluster["node0"].status()
        assert status.leader in HONEST
        assert max(status.term, status.round) < 2**61


@on_virtual_time
async def test_only_updates_are_forwarded(tmp_path: Path) -> None:
    async with cluster_with_impostor(tmp_path) as (cluster, impostor):
        impostor.relay_sealed(b"no update", "node0" if cluster.leader == "node1" else "node1")
        await cluster.run(1)
        assert "forwarded an envelope that is not an update" in {reason for _, _, reason in cluster.network.rejections}
