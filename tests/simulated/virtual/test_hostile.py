"""Training continues while one member sends malicious messages."""

import asyncio
from pathlib import Path

import pytest

from appliance.cluster.consensus.driver import ConsensusDriver
from appliance.common.ids import NodeName
from appliance.protocol.messages import LeaderKeyAnnouncement, MeshMessage, SignedStatement, decode_statement
from appliance.protocol.settings import Envelopes, Rounds
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.unit.cluster.consensus.loopback import forge_leadership_claims


@pytest.mark.release
@on_virtual_time
async def test_replayed_leader_announcement_is_rejected(tmp_path: Path) -> None:
    async with running(tmp_path, envelopes=Envelopes(key_rounds=2)) as cluster:
        await cluster.wait_for_round(0)
        leader = await cluster.wait_for_leader()
        hostile = next(name for name in cluster.configs if name != leader)
        mesh = cluster.network.meshes[hostile]
        announcements: list[SignedStatement] = []
        on_message = mesh.transfers._on_message

        def listen(peer: NodeName, message: MeshMessage) -> None:
            if isinstance(message, SignedStatement) and isinstance(
                decode_statement(message.payload), LeaderKeyAnnouncement
            ):
                announcements.append(message)
            on_message(peer, message)

        mesh.transfers._on_message = listen
        await cluster.until(lambda: len({message.payload for message in announcements}) > 1)

        async def replay() -> None:
            while True:
                mesh.broadcast(announcements[0])
                await asyncio.sleep(0.1)

        attack = asyncio.create_task(replay())
        await cluster.run_rounds(6, within_s=36)
        attack.cancel()
        assert (
            leader,
            hostile,
            f"statement: signed by {leader} but replayed by {hostile}",
        ) in cluster.network.rejections


@on_virtual_time
async def test_claim_to_maximum_term_does_not_break_elections(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.wait_for_round(1)
        leader = await cluster.wait_for_leader()
        hostile = next(name for name in cluster.configs if name != leader)
        consensus = cluster[hostile]._services.consensus
        assert isinstance(consensus, ConsensusDriver)
        for claim in forge_leadership_claims(hostile, consensus.status().membership, consensus._signer.sign):
            for peer in cluster.configs.keys() - {hostile}:
                consensus._transport.send(peer, claim)
        await cluster.run(5)
        leader = await cluster.wait_for_leader()
        cluster.kill(leader)
        cluster.start(leader)
        await cluster.run_rounds(2)
        assert cluster[leader].status().term < 10


@on_virtual_time
async def test_repeated_resign_requests_are_rejected(tmp_path: Path) -> None:
    """Each leader honours one request from this member, and rejects the rest."""
    async with running(tmp_path, nodes=3, rounds=Rounds(interval_s=3.0, deadline_s=60.0)) as cluster:
        await cluster.wait_for_round(1)
        hostile = next(name for name in cluster.configs if name != cluster.leader)

        async def request_resignations() -> None:
            while True:
                cluster[hostile].resign()
                await asyncio.sleep(0.1)

        attack = asyncio.create_task(request_resignations())
        await cluster.run(30)
        term = cluster[hostile].status().term
        await cluster.run_rounds(8, within_s=60)
        attack.cancel()
        assert cluster[hostile].status().term == term
        assert cluster.find_logs(f"rejected a repeated resign request from {hostile}")
