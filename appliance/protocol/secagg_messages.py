"""The messages by which the members of a cluster add up updates that nobody can read (``appliance.exchange.secagg``).

A ``Cohort`` is a statement of the leader. An ``UnmaskShares`` goes to the leader in an envelope, all others without one.
"""

import hashlib
from typing import Annotated

import msgspec
from msgspec import Meta

from appliance.common.ids import Digest, NodeName, Round, StudyName, Term
from appliance.protocol.base import ExchangeKey, Message, ReplySecret

RosterId = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""SHA-256 of a label and the encoded ``Cohort``."""
Names = Annotated[tuple[NodeName, ...], Meta(max_length=1000)]
HeldShare = Annotated[bytes, Meta(min_length=98, max_length=98)]
"""SHA-256 of a lock, and a share of it."""


class Cohort(Message, frozen=True, tag="Roster"):
    """The sites whose updates are to be added up, and the holders of shares of their locks
    (``appliance.exchange.secagg``).

    All names are sorted.

    Attributes:
        study_digest: of all that the study says.
        attempt: from 1 in each term; a member that fails is left out of the next one.
        voters: all members of the cluster that vote, as the leader knows them.
        members: the sites whose updates are added.
        holders: those that can help to open the sum: ``members``, and all others that are up.
    """

    cluster: str
    leader: NodeName
    term: Term
    study: StudyName
    study_digest: Digest
    round: Round
    attempt: Annotated[int, Meta(ge=1, lt=2**62)]
    base: Digest
    voters: Names
    members: Names
    holders: Names

    @property
    def id(self) -> RosterId:
        """By this id, all other messages name the roster."""
        return hashlib.sha256(b"p2pfl-node/roster/1\0" + msgspec.msgpack.encode(self)).digest()


class AdvertiseKeys(Message, frozen=True, tag="SumKey"):
    """The sender's keys for one roster. Each member of the roster answers with a ``SeedShare``.

    Attributes:
        kem_key: an ML-KEM-768 key (FIPS 203): messages recorded today stay sealed against quantum computers.
    """

    roster: RosterId
    public_key: ExchangeKey
    kem_key: Annotated[bytes, Meta(min_length=1184, max_length=1184)]


class SeedShare(Message, frozen=True, tag="SumShare"):
    """A member's answer to a ``AdvertiseKeys``: the receiver's share of its lock.

    Attributes:
        public_key: the sender's own, as in its ``AdvertiseKeys``.
        kem: a secret for the receiver's ``kem_key``.
        sealed: the share, and the SHA-256 by which the lock can be recognised.
    """

    roster: RosterId
    public_key: ExchangeKey
    kem: Annotated[bytes, Meta(min_length=1088, max_length=1088)]
    sealed: Annotated[bytes, Meta(min_length=114, max_length=114)]


class SharesStored(Message, frozen=True, tag="SumHeld"):
    """The sender, whose update is not in the sum, holds a share of each lock durably."""

    term: Term
    round: Round
    roster: RosterId


class SharesMissing(Message, frozen=True, tag="SumStuck"):
    """The sender has no share of these members' locks, or a false one."""

    term: Term
    round: Round
    roster: RosterId
    missing: Names


class MaskedUpdate(Message, frozen=True, tag="Masked"):
    """A member's masked update: noise to everybody, until all masked updates are added and their locks removed."""

    roster: RosterId
    numbers: memoryview


class MaskedUpdateAck(Message, frozen=True, tag="Taken"):
    """The leader has the receiver's masked update."""

    roster: RosterId


class SelfMaskSeeds(Message, frozen=True, tag="Locks"):
    """The locks of a committed sum, joined in the order of its members; sealed under the secret of an ``UnmaskShares``."""

    roster: RosterId
    sealed: Annotated[bytes, Meta(max_length=65_536)]


class UnmaskShares(Message, frozen=True, tag="Unlock"):
    """A holder's part of what opens a committed sum.

    Attributes:
        lock: the sender's own; empty if its update is not in the sum.
        shares: of each member's lock, in the members' order, as ``SeedShare.sealed`` had them.
        reply_secret: the answer is sealed under it.
    """

    roster: RosterId
    lock: Annotated[bytes, Meta(max_length=32)]
    shares: Annotated[tuple[HeldShare, ...], Meta(max_length=1000)]
    reply_secret: ReplySecret
