"""``EnvelopeSender``: anonymous routing, direct and broadcast delivery, and dropped envelopes."""

import asyncio
import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from appliance.cluster.crypto.envelope.header import SALT_BYTES, EnvelopeKind, Header, format_header
from appliance.cluster.crypto.envelope.padding import padded_length
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.federation.sealed.anonymous_routing import MAX_VISITS
from appliance.federation.sealed.envelope_sender import EnvelopeSender
from appliance.protocol.messages import EnvelopeMessage, MeshMessage, RelayedEnvelope
from appliance.protocol.settings import Delivery
from appliance.protocol.study import Study

KEY = bytes([7]) * 32
RELAYS = {"node1", "node2", "node3", "node4"}


class Harness:
    """One node's ``EnvelopeSender``, with a fake mesh that records the messages."""

    def __init__(self, *, mode: str = "direct", node: NodeName = "node1", leader: NodeName | None = "node0") -> None:
        self.sent: list[tuple[NodeName, MeshMessage]] = []
        self.broadcasts: list[MeshMessage] = []
        self.tasks: list[asyncio.Task[None]] = []
        self.live = frozenset({"node0", *RELAYS} - {node})
        self.undelivered: list[Callable[[], None]] = []
        mesh = SimpleNamespace(
            peers={"node0", *RELAYS} - {node},
            send=self._send,
            broadcast=self.broadcasts.append,
        )
        consensus = SimpleNamespace(live_peers=lambda: self.live)
        executor = SimpleNamespace(spawn=lambda work: self.tasks.append(asyncio.ensure_future(work)))
        participant = SimpleNamespace(key_announcement=SimpleNamespace(key_id=KEY))
        study = Study("digits", delivery=Delivery(mode=cast(Any, mode)))
        self.core = SimpleNamespace(node=node, leader=leader, participant=participant, current_study=study)
        self.sender = EnvelopeSender(
            cast(Any, self.core),
            cast(Any, executor),
            random.Random(5),
            mesh=cast(Any, mesh),
            consensus=cast(Any, consensus),
        )

    def _send(self, peer: NodeName, message: MeshMessage, on_undelivered: Callable[[], None] | None = None) -> None:
        self.sent.append((peer, message))
        if on_undelivered is not None:
            self.undelivered.append(on_undelivered)

    async def send_update(self, sealed: EnvelopeMessage, max_delay_s: float = 0.0) -> None:
        self.sender.send_update(max_delay_s, sealed)
        await asyncio.gather(*self.tasks)


def envelope(number: int = 0, *, key: bytes = KEY, kind: EnvelopeKind = EnvelopeKind.TO_LEADER) -> EnvelopeMessage:
    """Return an envelope with a valid header and dummy content."""
    header = Header(kind, 3, 7, key, number.to_bytes(SALT_BYTES, "big"), b"w" * 256)
    return EnvelopeMessage(memoryview(format_header(header) + bytes(padded_length(100))))


async def test_update_is_sent_to_relay_or_leader() -> None:
    harness = Harness()
    for number in range(200):
        await harness.send_update(envelope(number))
    forwarded = [peer for peer, message in harness.sent if isinstance(message, RelayedEnvelope)]
    delivered = [peer for peer, message in harness.sent if isinstance(message, EnvelopeMessage)]
    assert set(forwarded) == RELAYS - {"node1"}
    assert set(delivered) == {"node0"}
    assert len(forwarded) + len(delivered) == 200
    assert not harness.broadcasts


async def test_dead_relays_are_not_chosen() -> None:
    harness = Harness()
    harness.live = frozenset({"node0", "node3"})
    for number in range(50):
        await harness.send_update(envelope(number))
    assert {peer for peer, message in harness.sent if isinstance(message, RelayedEnvelope)} == {"node3"}


async def test_envelope_is_rerouted_when_relay_is_unreachable() -> None:
    harness = Harness()
    for number in range(50):
        harness.sender.forward(RelayedEnvelope(envelope(number).envelope))
        tried: list[NodeName] = []
        while isinstance(harness.sent[-1][1], RelayedEnvelope):
            tried.append(harness.sent[-1][0])
            harness.undelivered[-1]()
        assert len(set(tried)) == len(tried) <= len(RELAYS) - 1, "no relay is tried twice"
        assert harness.sent[-1] == ("node0", envelope(number)), "in the end, this node delivers it to the leader"


async def test_undelivered_envelope_is_dropped_without_leader_key() -> None:
    harness = Harness()
    while not harness.undelivered:
        await harness.send_update(envelope())
    sent = len(harness.sent)
    harness.core.participant.key_announcement = None
    harness.undelivered[-1]()
    assert len(harness.sent) == sent


async def test_route_ends_with_broadcast_in_broadcast_mode() -> None:
    harness = Harness(mode="broadcast")
    for number in range(50):
        harness.sender.forward(RelayedEnvelope(envelope(number).envelope))
    assert harness.broadcasts
    assert {type(message) for message in harness.broadcasts} == {EnvelopeMessage}


async def test_leader_delivers_own_update_locally() -> None:
    harness = Harness(node="node0")
    await harness.send_update(envelope())
    assert harness.sent == [("node0", envelope())]


async def test_leader_delivers_relayed_envelope_locally() -> None:
    harness = Harness(node="node0")
    harness.sender.forward(RelayedEnvelope(envelope().envelope))
    assert harness.sent == [("node0", envelope())]


async def test_envelope_for_other_leader_key_is_dropped() -> None:
    harness = Harness()
    await harness.send_update(envelope(key=bytes(32)))
    harness.sender.forward(RelayedEnvelope(envelope(key=bytes(32)).envelope))
    harness.core.participant.key_announcement = None
    await harness.send_update(envelope())
    assert not harness.sent


async def test_update_is_dropped_if_leader_changes_during_delay() -> None:
    harness = Harness()
    harness.sender.send_update(0.001, envelope())
    harness.core.participant.key_announcement.key_id = bytes(32)
    await asyncio.gather(*harness.tasks)
    assert not harness.sent


def test_forward_rejects_envelope_not_addressed_to_leader() -> None:
    harness = Harness()
    for kind in (EnvelopeKind.TO_PARTICIPANT, EnvelopeKind.PROPOSED):
        header = Header(kind, 3, 7, KEY, bytes(SALT_BYTES), b"" if kind is EnvelopeKind.PROPOSED else b"w" * 256)
        with pytest.raises(RemoteError, match="not addressed"):
            harness.sender.forward(RelayedEnvelope(memoryview(format_header(header))))
    with pytest.raises(RemoteError, match="truncated"):
        harness.sender.forward(RelayedEnvelope(memoryview(b"p2pE")))
    assert not harness.sent


def test_forward_rejects_model_request() -> None:
    """Its author must send it directly, or the leader would count it against the relay's rate limit."""
    harness = Harness()
    short = envelope().envelope[: padded_length(0) + 2000]
    with pytest.raises(RemoteError, match="not an update"):
        harness.sender.forward(RelayedEnvelope(short))
    assert not harness.sent


def test_forward_rejects_envelope_after_max_visits() -> None:
    harness = Harness()
    for _ in range(MAX_VISITS):
        harness.sender.forward(RelayedEnvelope(envelope().envelope))
    with pytest.raises(RemoteError, match="too often"):
        harness.sender.forward(RelayedEnvelope(envelope().envelope))
    assert len(harness.sent) == MAX_VISITS
