"""Seals messages to the leader's key. Both exchanges use it."""

from collections.abc import Sequence

from appliance.cluster.crypto.envelope.header import EnvelopeKind
from appliance.cluster.crypto.envelope.keys import Suite, load_recipient
from appliance.cluster.crypto.envelope.seal import seal_parts
from appliance.common.ids import Round
from appliance.common.zero_copy import BytesLike
from appliance.protocol.messages import EnvelopeMessage, LeaderKeyAnnouncement


def seal_to_leader(
    content: Sequence[BytesLike], announcement: LeaderKeyAnnouncement, round_: Round, suite: Suite
) -> EnvelopeMessage:
    """Seal padded content to the announced key. Raises RemoteError if that key is not of ``suite``."""
    recipient = load_recipient(announcement.public_key, suite)
    envelope = seal_parts(content, recipient, kind=EnvelopeKind.TO_LEADER, term=announcement.term, round=round_)
    return EnvelopeMessage(memoryview(envelope))
