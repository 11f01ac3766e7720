"""Key agreement, seed sharing and mask generation for one cohort (AdvertiseKeys and ShareKeys in Bonawitz et al.).

Each share holder sends ``AdvertiseKeys`` to each member, which replies with a ``SeedShare``. That reply is all that the
holder needs from the member. Every derived key is bound to the cohort id, so nodes that were given different cohorts
share no keys.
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

MaskedNumbers = NDArray[np.uint32]
"""A vector of integers modulo 2**32: addition wraps around."""
NUMBER_BYTES = 4


class Masks:
    """Pseudorandom mask streams (AES-256-CTR) that are applied together. A key must mask only one vector."""

    def __init__(self, added: Iterable[bytes] = (), subtracted: Iterable[bytes] = ()) -> None:
        """Start one stream per 32-byte key."""
        self._added = [_stream(key) for key in added]
        self._subtracted = [_stream(key) for key in subtracted]

    def over(self, numbers: MaskedNumbers) -> MaskedNumbers:
        """Apply the masks to the next chunk of the vector, and return the result."""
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
"""A fixed nonce is safe, because each key encrypts only one share."""

_End = tuple[NodeName, bytes]
"""A node's name and X25519 public key."""


class _Kem(NamedTuple):
    """An ML-KEM shared secret, and its transcript: the encapsulation key followed by the ciphertext."""

    secret: bytes
    seen: bytes


def check_of(lock: bytes) -> bytes:
    """Return the hash commitment to a self-mask seed."""
    return hashlib.sha256(b"p2pfl-node/lock/1\0" + lock).digest()


class MaskAgreement:
    """One node's key agreement and seed sharing within a cohort. No I/O.

    Attributes:
        cohort_id: the id of ``cohort``.
        advertisement: this node's public keys, to be sent to each member.
        seed: this node's self-mask seed; empty if the node is only a share holder.
        shares: for each member, the commitment to its seed followed by this node's share of it.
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
        """The members whose shares have not arrived yet."""
        return tuple(member for member in self.roster.members if member not in self.held)

    @property
    def is_ready(self) -> bool:
        """Whether this node has a share of every seed and, if it is a member, has answered every other member."""
        return not self.missing and (not self.lock or self._is_used or self._others() <= self._sent.keys())

    def answer(self, peer: NodeName, key: AdvertiseKeys) -> SeedShare | None:
        """Return a holder's encrypted share, the same on every retry. Return None if there is no share for this peer.

        Raises:
            RemoteError: the keys are invalid, or differ from those that the peer sent before. A pairwise key must never
                mask two updates.
        """
        if peer not in self._dealt or peer == self._me:
            return None
        if peer in self._answers:
            known, answer = self._answers[peer]
            if known != key:
                raise RemoteError("sum: different keys for the same cohort")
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
        """Decrypt and store a member's share. Raises RemoteError if the two sides derived different keys."""
        if member not in self.missing:
            return
        kem = _Kem(self._kem.decapsulate(share.kem), self.key.kem_key + share.kem)
        share_key = self._derive(b"share", (member, share.public_key), (self._me, self._public), kem)
        try:
            self.held[member] = AESGCM(share_key).decrypt(_NONCE, share.sealed, self.id)
        except InvalidTag:
            raise RemoteError("sum: its share can't be decrypted") from None
        self._heard[member] = share.public_key, kem

    def masks(self) -> Masks:
        """Return the self-mask and the pairwise masks. Works only once, because masks must not be reused."""
        if not self.lock or not self.is_ready or self._is_used:
            raise ValueError("the masks are not ready, or have already been used")
        added, subtracted, me = [self.lock], [], (self._me, self._public)
        for peer in sorted(self._others()):
            public, received = self._heard[peer]
            if self._me < peer:
                added.append(self._derive(b"mask", me, (peer, public), self._sent[peer], received))
            else:
                subtracted.append(self._derive(b"mask", (peer, public), me, received, self._sent[peer]))
        self._is_used = True
        self._sent.clear()  # so that the pairwise keys cannot be derived again
        return Masks(added, subtracted)

    def _others(self) -> set[NodeName]:
        return set(self.roster.members) - {self._me}

    def _derive(self, label: bytes, first: _End, second: _End, *kems: _Kem) -> bytes:
        """Derive a pairwise key for ``label`` from X25519 and ML-KEM. Both nodes must use the same argument order."""
        other = second[1] if first[0] == self._me else first[1]
        try:
            shared = self._private.exchange(X25519PublicKey.from_public_bytes(other))
        except ValueError:
            raise RemoteError("sum: not a valid X25519 key") from None
        names = b"".join(len(name).to_bytes(2, "big") + name.encode() for name, _ in (first, second))
        seen = b"".join((first[1], second[1], *(kem.seen for kem in kems)))
        info = b"p2pfl-node/sum-" + label + b"/1\0" + self.id + names + seen
        return HKDF(SHA256(), 32, salt=None, info=info).derive(b"".join((shared, *(kem.secret for kem in kems))))
