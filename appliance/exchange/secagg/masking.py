"""One node's part in a roster, until its update can be masked: pair keys, its lock's shares, and the others' shares.

Each holder asks each member with a ``AdvertiseKeys``. The answer, a ``SeedShare``, is all that the holder needs of that member.
The roster's id is in every key, so members that were told different rosters share none.
"""

import hashlib
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey, MLKEM768PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from numpy.typing import NDArray

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.random import RandomBytes
from appliance.crypto.shamir import SECRET_BYTES, deal
from appliance.protocol.secagg_messages import AdvertiseKeys, Cohort, SeedShare

# Masks: endless streams of numbers that look random to everybody without the key (AES-256 in counter mode).


MaskedNumbers = NDArray[np.uint32]
"""In the ring of 2**32: sums wrap around."""
NUMBER_BYTES = 4


class Masks:
    """Reads several streams side by side. A key may mask only one vector."""

    def __init__(self, added: Iterable[bytes] = (), subtracted: Iterable[bytes] = ()) -> None:
        """Begin with these keys, of 32 bytes each."""
        self._added = [_stream(key) for key in added]
        self._subtracted = [_stream(key) for key in subtracted]

    def over(self, numbers: MaskedNumbers) -> MaskedNumbers:
        """Return the next numbers of the vector with all masks on them."""
        zeros = bytes(NUMBER_BYTES * numbers.size)
        masked = numbers.copy()
        for stream in self._added:
            masked += np.frombuffer(stream.update(zeros), "<u4")
        for stream in self._subtracted:
            masked -= np.frombuffer(stream.update(zeros), "<u4")
        return masked


def _stream(key: bytes) -> CipherContext:
    return Cipher(AES(key), CTR(bytes(16))).encryptor()


CHECK_BYTES = 32
_NONCE = bytes(12)
"""One nonce for all keys, as each key seals only one share."""

_End = tuple[NodeName, bytes]
"""A node and its X25519 key."""


class _Kem(NamedTuple):
    """A secret that one node made for another one's ML-KEM key; and that key and its ciphertext, as both travelled."""

    secret: bytes
    seen: bytes


def check_of(lock: bytes) -> bytes:
    """Return the hash by which a lock can be recognised."""
    return hashlib.sha256(b"p2pfl-node/lock/1\0" + lock).digest()


class MaskAgreement:
    """Messages in, messages out; no I/O.

    Attributes:
        roster: what this is about; ``id`` names it.
        key: the message with which this node asks each member.
        lock: this node's own; empty if its update is not to be summed.
        held: for each member, ``check_of`` its lock, and a share of it.
    """

    def __init__(self, me: NodeName, roster: Cohort, threshold: int, random: RandomBytes) -> None:
        self.roster = roster
        self.id = roster.id
        self._me = me
        self._private = X25519PrivateKey.from_private_bytes(random(32))
        self._kem = MLKEM768PrivateKey.generate()
        self._public = self._private.public_key().public_bytes_raw()
        self.key = AdvertiseKeys(self.id, self._public, self._kem.public_key().public_bytes_raw())
        self.lock = b""
        self.held: dict[NodeName, bytes] = {}
        self._dealt: dict[NodeName, bytes] = {}
        self._answers: dict[NodeName, tuple[AdvertiseKeys, SeedShare]] = {}
        self._sent: dict[NodeName, _Kem] = {}
        self._heard: dict[NodeName, tuple[bytes, _Kem]] = {}
        self._is_used = False
        if me in roster.members:
            self.lock = random(SECRET_BYTES)
            check, shares = check_of(self.lock), deal(self.lock, threshold, len(roster.holders), random)
            self._dealt = {holder: check + share for holder, share in zip(roster.holders, shares, strict=True)}
            self.held[me] = self._dealt[me]

    @property
    def missing(self) -> tuple[NodeName, ...]:
        """The members from which this node still lacks a share."""
        return tuple(member for member in self.roster.members if member not in self.held)

    @property
    def is_ready(self) -> bool:
        """Whether this node holds a share of each lock, and each member with which it shares a mask has its key."""
        return not self.missing and (not self.lock or self._is_used or self._others() <= self._sent.keys())

    def answer(self, peer: NodeName, key: AdvertiseKeys) -> SeedShare | None:
        """Return the answer to a holder's key, the same each time; None if this node has no lock.

        Raises:
            RemoteError: not a valid key, or the peer has sent another one before. No pair key may mask two updates.
        """
        if peer not in self._dealt or peer == self._me:
            return None
        if peer in self._answers:
            known, answer = self._answers[peer]
            if known != key:
                raise RemoteError("sum: another key for the same roster")
            return answer
        try:
            secret, sent = MLKEM768PublicKey.from_public_bytes(key.kem_key).encapsulate()
        except ValueError:
            raise RemoteError("sum: not a valid ML-KEM key") from None
        kem = _Kem(secret, key.kem_key + sent)
        share_key = self._derive(b"share", (self._me, self._public), (peer, key.public_key), kem)
        answer = SeedShare(self.id, self._public, sent, AESGCM(share_key).encrypt(_NONCE, self._dealt[peer], self.id))
        self._answers[peer], self._sent[peer] = (key, answer), kem
        return answer

    def take(self, member: NodeName, share: SeedShare) -> None:
        """Take in a member's answer. Raises RemoteError if it can't be opened: both sides have different keys."""
        if member not in self.missing:
            return
        kem = _Kem(self._kem.decapsulate(share.kem), self.key.kem_key + share.kem)
        share_key = self._derive(b"share", (member, share.public_key), (self._me, self._public), kem)
        try:
            self.held[member] = AESGCM(share_key).decrypt(_NONCE, share.sealed, self.id)
        except InvalidTag:
            raise RemoteError("sum: its share can't be opened") from None
        self._heard[member] = share.public_key, kem

    def masks(self) -> Masks:
        """Return the masks for this node's update, once: nothing else may be masked with them."""
        if not self.lock or not self.is_ready or self._is_used:
            raise ValueError("there are no masks, or they are used")
        added, subtracted, me = [self.lock], [], (self._me, self._public)
        for peer in sorted(self._others()):
            public, received = self._heard[peer]
            if self._me < peer:
                added.append(self._derive(b"mask", me, (peer, public), self._sent[peer], received))
            else:
                subtracted.append(self._derive(b"mask", (peer, public), me, received, self._sent[peer]))
        self._is_used = True
        self._sent.clear()  # so the pair keys can't be made again
        return Masks(added, subtracted)

    def _others(self) -> set[NodeName]:
        return set(self.roster.members) - {self._me}

    def _derive(self, label: bytes, first: _End, second: _End, *kems: _Kem) -> bytes:
        """Return the key of two nodes for one purpose, from X25519 and ML-KEM; the first node's part comes first."""
        other = second[1] if first[0] == self._me else first[1]
        try:
            shared = self._private.exchange(X25519PublicKey.from_public_bytes(other))
        except ValueError:
            raise RemoteError("sum: not a valid X25519 key") from None
        names = b"".join(len(name).to_bytes(2, "big") + name.encode() for name, _ in (first, second))
        seen = b"".join((first[1], second[1], *(kem.seen for kem in kems)))
        info = b"p2pfl-node/sum-" + label + b"/1\0" + self.id + names + seen
        return HKDF(SHA256(), 32, salt=None, info=info).derive(b"".join((shared, *(kem.secret for kem in kems))))
