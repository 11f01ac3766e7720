"""One member does what it likes: the others go on."""

import asyncio
from pathlib import Path

from appliance.common.ids import NodeName
from appliance.common.settings import Envelopes
from appliance.consensus.driver import ConsensusDriver
from appliance.protocol.messages import LeaderKeyAnnouncement, MeshMessage, SignedStatement, decode_statement
from tests.unit.consensus.loopback import claims_to_lead
from tests.virtual.cluster import running
from tests.virtual.loop import on_virtual_time


@on_virtual_time
async def test_an_old_announcement_of_the_leader_is_repeated(tmp_path: Path) -> None:
    async with running(tmp_path, envelopes=Envelopes(key_rounds=2)) as cluster:
        await cluster.reaches(0)
        leader = await cluster.led()
        hostile = next(name for name in cluster.configs if name != leader)
        mesh = cluster.network.meshes[hostile]
        heard: list[SignedStatement] = []
        hear = mesh._on_message

        def listen(peer: NodeName, message: MeshMessage) -> None:
            if isinstance(message, SignedStatement) and isinstance(
                decode_statement(message.payload), LeaderKeyAnnouncement
            ):
                heard.append(message)
            hear(peer, message)

        mesh._on_message = listen
        await cluster.until(lambda: len({message.payload for message in heard}) > 1)

        async def repeat() -> None:
            while True:
                mesh.broadcast(heard[0])
                await asyncio.sleep(0.1)

        attack = asyncio.create_task(repeat())
        await cluster.advances(10, within_s=60)
        attack.cancel()
        assert (leader, hostile, f"statement: {leader} made it, and {hostile} repeats it") in cluster.network.refused


@on_virtual_time
async def test_a_claim_to_the_last_possible_term_ends_no_elections(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        await cluster.reaches(1)
        leader = await cluster.led()
        hostile = next(name for name in cluster.configs if name != leader)
        consensus = cluster[hostile]._services.consensus
        assert isinstance(consensus, ConsensusDriver)
        for claim in claims_to_lead(hostile, consensus.status().membership, consensus._signer.sign):
            for peer in cluster.configs.keys() - {hostile}:
                consensus._transport.send(peer, claim)
        await cluster.run(5)
        leader = await cluster.led()
        cluster.kill(leader)
        cluster.start(leader)
        await cluster.advances(2)
        assert cluster[leader].status().term < 10


@on_virtual_time
async def test_a_member_asks_every_leader_to_resign(tmp_path: Path) -> None:
    """Each follows one such request of this member, and then leads on."""
    async with running(tmp_path, nodes=3) as cluster:
        await cluster.reaches(1)
        hostile = next(name for name in cluster.configs if name != cluster.leader)

        async def ask() -> None:
            while True:
                cluster[hostile].resign()
                await asyncio.sleep(0.1)

        attack = asyncio.create_task(ask())
        await cluster.run(30)
        term = cluster[hostile].status().term
        await cluster.advances(20, within_s=60)
        attack.cancel()
        assert cluster[hostile].status().term == term
        assert cluster.said(f"another request of {hostile} to resign is refused")
