"""A member that turned hostile: rounds go on, the reason is in the log, and the model stays sound.

What breaks TLS, HTTP or the format of datagrams is tried on real sockets, in ``tests/unit/mesh`` and
``tests/unit/consensus``.
"""

import contextlib
import math
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path

import msgspec
import numpy as np
from safetensors.numpy import load, save

from appliance.crypto.envelope.header import SALT_BYTES, EnvelopeKind, Header, format_header
from appliance.crypto.envelope.keys import public_der, public_key_id
from appliance.exchange.sealed.blind_tokens import Token
from appliance.pki.identity import NodeIdentity
from appliance.protocol.messages import EnvelopeMessage, TokenRequest, encode
from tests.virtual.cluster import Cluster, running
from tests.virtual.impostor import Impostor, Make
from tests.virtual.loop import on_virtual_time

HONEST = ("node0", "node1")


@contextlib.asynccontextmanager
async def besieged(folder: Path) -> AsyncIterator[tuple[Cluster, Impostor]]:
    """Two honest nodes of three at work, slowly enough that a round is open most of the time; node2 is an impostor."""
    slowly = {"training_s": lambda random, _: random.uniform(2, 4)}
    async with running(folder, nodes=3, start=False, **slowly) as cluster:
        cluster.start(*HONEST)
        await cluster.reaches(1)
        impostor = Impostor(cluster, "node2")
        async with impostor.mesh:
            await cluster.until(lambda: impostor.is_ready)
            yield cluster, impostor
            await cluster.advances(2)
        _check_sane(cluster)


def _check_sane(cluster: Cluster) -> None:
    """No node has a fault or repeats itself, and the newest model is finite and has learnt something."""
    assert not cluster.faults()
    said = defaultdict(list)
    for line in cluster.log:
        if "once a minute" in line.text:
            said[line.node, line.text].append(line.at)
    for what, times in said.items():
        assert all(later - earlier > 59 for earlier, later in pairwise(times)), (what, times)
    newest = cluster.lineage[-1]
    assert newest.updates <= 3
    assert newest.judged is not None
    assert math.isfinite(newest.judged.loss)
    assert newest.judged.accuracy > 0.5
    model = load(cluster["node0"]._services.models.require(newest.digest, "the newest model"))
    assert all(np.isfinite(array).all() for array in model.values())


@on_virtual_time
async def test_hostile_updates_are_refused_with_a_reason(tmp_path: Path) -> None:
    async with besieged(tmp_path) as (cluster, impostor):
        sound = cluster["node1"]._services.models.require(cluster.lineage[-1].digest, "the newest model")
        poisoned = {name: np.full_like(array, np.nan) for name, array in load(sound).items()}
        others = {name: array[..., :1].copy() for name, array in load(sound).items()}
        cases: dict[str, Make] = {
            "holds a value that is not finite": lambda: impostor.update(save(poisoned)),
            " is not of shape ": lambda: impostor.update(save(others)),
            "an update must stand for 1 to": lambda: impostor.update(sound, samples=0),
            "it is encoded as int8, and this round takes float32": lambda: impostor.update(sound, encoding="int8"),
            "it was trained on another base model": lambda: impostor.update(sound, base="sha256:" + "0" * 64),
            "it is for round 999999": lambda: impostor.update(sound, round_=999_999),
            "not the leader's of this round": lambda: impostor.update(sound, token=Token(bytes(32), bytes(256))),
        }
        for reason, make in cases.items():
            await _refused(cluster, impostor, make, reason)
        # Not even an update: bytes that only look like an envelope, and an envelope of rubbish.
        assert impostor.announcement is not None
        header = Header(
            EnvelopeKind.TO_LEADER, 1, 1, impostor.announcement.key_id, secrets.token_bytes(SALT_BYTES), b"x" * 256
        )
        for _ in range(20):
            impostor.mesh.broadcast(EnvelopeMessage(memoryview(format_header(header) + secrets.token_bytes(1000))))
            impostor.send_sealed(secrets.token_bytes(1000))
        await cluster.until(lambda: cluster.said("an envelope that node2 delivered is refused"))


async def _refused(cluster: Cluster, impostor: Impostor, make: Make, reason: str) -> None:
    """Send such updates until one meets an open round; its receipt must give the reason."""
    answers: list[str] = []
    for _ in range(20):
        await cluster.until(lambda: impostor.is_ready)
        impostor.receipts.clear()
        impostor.send_sealed(encode(make()))
        await cluster.until(lambda: impostor.receipts)
        assert all(not receipt.accepted for receipt in impostor.receipts.values()), "a hostile update counts"
        answers += [receipt.reason for receipt in impostor.receipts.values()]
        if any(reason in answer and "late" not in answer and "no round" not in answer for answer in answers):
            return
        await cluster.run(1)
    raise AssertionError(f"never refused because {reason!r}: {answers}")


@on_virtual_time
async def test_a_member_counts_once_in_a_round(tmp_path: Path) -> None:
    """Two sound updates under different ids with its one token: one counts at most, and it gets no second token."""
    async with besieged(tmp_path) as (cluster, impostor):
        for _ in range(20):
            await cluster.until(lambda: impostor.is_ready)
            sound = cluster["node1"]._services.models.require(cluster.lineage[-1].digest, "the newest model")
            impostor.receipts.clear()
            for update in (impostor.update(sound), impostor.update(sound)):
                impostor.send_sealed(encode(update))
            await cluster.until(lambda: len(impostor.receipts) == 2)
            receipts = impostor.receipts.values()
            assert sum(receipt.accepted for receipt in receipts) <= 1, "two updates of one member count"
            if any(receipt.reason == "its token was used for another update" for receipt in receipts):
                break
            await cluster.run(1)
        else:
            raise AssertionError("no round took the first of two updates")

        opening = impostor.opening
        assert opening is not None
        another = secrets.token_bytes(255).rjust(256, b"\0")
        impostor.mesh.send(opening.leader, TokenRequest(opening.term, opening.round, another))
        await cluster.until(lambda: cluster.said("a token for node2 is refused"), within_s=5)


@on_virtual_time
async def test_a_member_that_poses_as_leader_is_not_followed(tmp_path: Path) -> None:
    async with besieged(tmp_path) as (cluster, impostor):
        announcement, opening = impostor.announcement, impostor.opening
        assert announcement is not None
        assert opening is not None
        key = public_der(impostor.new_key())
        ours = {"leader": "node2", "key_id": public_key_id(key)}
        for term in (announcement.term, 2**61):
            false = msgspec.structs.replace(announcement, term=term, public_key=key, **ours)
            round_ = msgspec.structs.replace(opening, term=term, round=2**61, **ours)
            for statement in (false, round_, false):
                impostor.mesh.broadcast(impostor.signed(statement))
        # In the leader's name, with our signature; and with the leader's certificate, which is no secret.
        forged = impostor.signed(announcement)
        leader = NodeIdentity.load(cluster.configs[announcement.leader].identity, announcement.leader)
        impostor.mesh.broadcast(forged)
        impostor.mesh.broadcast(msgspec.structs.replace(forged, certificate=leader.certificate_der))
        await cluster.run(1)
        for name in HONEST:
            reasons = " ".join(reason for receiver, _, reason in cluster.network.refused if receiver == name)
            assert "statement: node2 claims to lead a term that" in reasons
            assert "statement: node2 signed it in the name of another leader" in reasons
            assert f"statement: the signature is not that of {announcement.leader}" in reasons
        await cluster.advances(2)
        status = cluster["node0"].status()
        assert status.leader in HONEST
        assert max(status.term, status.round) < 2**61


@on_virtual_time
async def test_a_member_asks_for_models_without_end(tmp_path: Path) -> None:
    """It is sent a few in each round, and can neither ask in another node's name nor hide a request among updates."""
    async with besieged(tmp_path) as (cluster, impostor):
        before, began = len(cluster.lineage), cluster.loop.time()
        while cluster.loop.time() < began + 20:
            impostor.ask_for_model(cluster.lineage[-1].digest)
            await cluster.run(0.1)
        rounds = len(cluster.lineage) - before + 1
        assert 0 < impostor.models <= 4 * rounds + 2
        assert cluster.said("a request for a model by node2 is refused")

        impostor.ask_for_model(cluster.lineage[-1].digest, by_way_of="node0" if cluster.leader == "node1" else "node1")
        impostor.ask_for_model(cluster.lineage[-1].digest, length=20_000)
        await cluster.run(1)
        assert "passes on something that is not an update" in {reason for _, _, reason in cluster.network.refused}
        assert cluster.said("an envelope that node2 delivered is refused: a request for a model has another length")
