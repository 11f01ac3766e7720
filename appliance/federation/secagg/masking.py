"""Key agreement, seed sharing and mask generation for one cohort (AdvertiseKeys and ShareKeys in Bonawitz et al.).

Each share holder sends ``AdvertiseKeys`` to each member, which replies with a ``SeedShare``. That reply is all that the
holder needs from the member. Every derived key is bound to the cohort id, so nodes that were given different cohorts
share no keys.
"""

import hashlib
from collections.abc import Iterable
from typing import Any, NamedTuple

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

from appliance.aggregation.lazy_arrays import chunk_slices
from appliance.aggregation.update_size import CHUNK_SIZE
from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, Words
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.common.random import RandomBytes
from appliance.federation.secagg.shamir import SECRET_BYTES, create_shares
from appliance.protocol.secagg_messages import AdvertiseKeys, Cohort, Ranges, SeedShare

KEY_BYTES = 32
"""The length of the AES-256 keys that generate masks and encrypt shares."""
_X25519_KEY_BYTES = 32
_AES_BLOCK_BYTES = 16
_ZEROS = memoryview(bytes(WORD_BYTES * CHUNK_SIZE))


class Masks:
    """Pseudorandom mask streams (AES-256-CTR) that are applied together. A key must mask only one vector."""

    def __init__(self, added: Iterable[bytes] = (), subtracted: Iterable[bytes] = (), start: int = 0) -> None:
        """Start one stream per 32-byte key, at the word ``start`` of the vector."""
        self._added = list(added)
        self._subtracted = list(subtracted)
        self._streams: list[tuple[CipherContext, np.ufunc]] = [(_prg(key, start), np.add) for key in self._added]
        self._streams += [(_prg(key, start), np.subtract) for key in self._subtracted]

    def from_word(self, start: int) -> "Masks":
        """Return the same masks, independently positioned at another word."""
        return Masks(added=self._added, subtracted=self._subtracted, start=start)

    def apply(self, chunk: Words, ring: WideRing | None = None) -> Words:
        """Apply the masks to the next chunk of the vector. ``ring`` is its layout if it has wide integers."""
        dtype = np.uint32 if ring is None else np.int64  # wide integers need room for carries
        masked: NDArray[Any] = chunk.astype(dtype)

        spare_words = _AES_BLOCK_BYTES // WORD_BYTES  # ``update_into`` may ask for up to a block more than it writes
        keystream = np.empty(min(chunk.size, CHUNK_SIZE) + spare_words, "<u4")
        for part in chunk_slices(chunk.size, CHUNK_SIZE):
            piece = masked[part]
            zeros = _ZEROS[: WORD_BYTES * piece.size]
            for stream, operation in self._streams:
                stream.update_into(zeros, keystream.data.cast("B"))
                operation(piece, keystream[: piece.size], out=piece)

        return masked if ring is None else ring.reduce(masked)


def _prg(key: bytes, start: int) -> CipherContext:
    """Return the key's AES-CTR stream, positioned at the word ``start``. Encrypting zeros with it yields the mask."""
    counter, skipped_bytes = divmod(WORD_BYTES * start, _AES_BLOCK_BYTES)
    counter_block = counter.to_bytes(_AES_BLOCK_BYTES, "big")
    stream = Cipher(AES(key), CTR(counter_block)).encryptor()
    stream.update(bytes(skipped_bytes))
    return stream


COMMITMENT_BYTES = 32
_NONCE = bytes(12)
"""A fixed nonce is safe, because each key encrypts only one share."""

_Party = tuple[NodeName, bytes]
"""A node's name and X25519 public key."""


class _Encapsulation(NamedTuple):
    """An ML-KEM shared secret, and its transcript: the encapsulation key followed by the ciphertext."""

    secret: bytes
    transcript: bytes


def seed_commitment(seed: bytes) -> bytes:
    """Return the hash commitment to a self-mask seed."""
    return hashlib.sha256(b"p2pfl-node/lock/1\0" + seed).digest()


class MaskAgreement:
    """One node's key agreement and seed sharing within a cohort. No I/O.

    Attributes:
        cohort_id: the id of ``cohort``.
        advertisement: this node's public keys, to be sent to each member.
        seed: this node's self-mask seed; empty if the node is only a share holder.
        shares: for each member, the commitment to its seed followed by this node's share of it.
    """

    def __init__(self, node: NodeName, cohort: Cohort, threshold: int, random: RandomBytes) -> None:
        self.cohort = cohort
        self.cohort_id = cohort.id
        self.node = node

        self._private_key = X25519PrivateKey.from_private_bytes(random(_X25519_KEY_BYTES))
        self._kem_key = MLKEM768PrivateKey.generate()
        self._public_key = self._private_key.public_key().public_bytes_raw()
        kem_public_key = self._kem_key.public_key().public_bytes_raw()
        self.advertisement = AdvertiseKeys(roster=self.cohort_id, public_key=self._public_key, kem_key=kem_public_key)

        self.seed = b""
        self.shares: dict[NodeName, bytes] = {}
        self._outgoing_shares: dict[NodeName, bytes] = {}
        self._replies: dict[NodeName, tuple[AdvertiseKeys, SeedShare]] = {}
        self._encapsulated: dict[NodeName, _Encapsulation] = {}
        """For each holder that this node has answered, the ML-KEM secret that this node sent."""
        self._decapsulated: dict[NodeName, tuple[bytes, _Encapsulation]] = {}
        """For each member whose share has arrived, its X25519 public key and the ML-KEM secret that it sent."""
        self._has_created_masks = False
        self._has_masked_ranges = False

        if node in cohort.members:
            self.seed = random(SECRET_BYTES)
            commitment = seed_commitment(self.seed)
            shares = create_shares(self.seed, threshold, len(cohort.holders), random)
            self._outgoing_shares = {
                holder: commitment + share for holder, share in zip(cohort.holders, shares, strict=True)
            }
            self.shares[node] = self._outgoing_shares[node]

    @property
    def missing(self) -> tuple[NodeName, ...]:
        """The members whose shares have not arrived yet."""
        return tuple(member for member in self.cohort.members if member not in self.shares)

    @property
    def is_ready(self) -> bool:
        """Whether this node has a share of every seed and, if it is a member, has answered every other member."""
        if self.missing:
            return False
        if not self.seed:
            return True  # this node is only a share holder
        if self._has_created_masks:
            return True  # this node was ready when ``create_masks`` erased its encapsulations
        return self._other_members() <= self._encapsulated.keys()

    def handle_keys(self, peer: NodeName, keys: AdvertiseKeys) -> SeedShare | None:
        """Return a holder's encrypted share, the same on every retry. Return None if there is no share for this peer.

        Raises:
            RemoteError: the keys are invalid, or differ from the keys that the peer sent before. A pairwise key must
                never mask two updates.
        """
        if peer not in self._outgoing_shares or peer == self.node:
            return None
        if peer in self._replies:
            previous, reply = self._replies[peer]
            if previous != keys:
                raise RemoteError("sum: different keys for the same cohort")
            return reply

        try:
            secret, ciphertext = MLKEM768PublicKey.from_public_bytes(keys.kem_key).encapsulate()
        except ValueError:
            raise RemoteError("sum: not a valid ML-KEM key") from None
        kem = _Encapsulation(secret=secret, transcript=keys.kem_key + ciphertext)

        sender = (self.node, self._public_key)
        recipient = (peer, keys.public_key)
        share_key = self._derive_key(b"share", sender, recipient, kems=[kem])
        sealed = AESGCM(share_key).encrypt(_NONCE, self._outgoing_shares[peer], self.cohort_id)
        reply = SeedShare(roster=self.cohort_id, public_key=self._public_key, kem=ciphertext, sealed=sealed)

        self._replies[peer] = (keys, reply)
        self._encapsulated[peer] = kem
        return reply

    def handle_share(self, member: NodeName, share: SeedShare) -> None:
        """Decrypt and store a member's share. Raises RemoteError if the two sides derived different keys."""
        if member not in self.missing:
            return

        secret = self._kem_key.decapsulate(share.kem)
        kem = _Encapsulation(secret=secret, transcript=self.advertisement.kem_key + share.kem)
        sender = (member, share.public_key)
        recipient = (self.node, self._public_key)
        share_key = self._derive_key(b"share", sender, recipient, kems=[kem])

        try:
            self.shares[member] = AESGCM(share_key).decrypt(_NONCE, share.sealed, self.cohort_id)
        except InvalidTag:
            raise RemoteError("sum: its share can't be decrypted") from None
        self._decapsulated[member] = share.public_key, kem

    def create_range_masks(self) -> Masks:
        """Return the pairwise masks for range agreement. Works only once, and only before ``create_masks``."""
        if self._has_masked_ranges:
            raise ValueError("the range masks have already been used")
        self._has_masked_ranges = True

        added, subtracted = self._pairwise_keys(b"range")
        return Masks(added=added, subtracted=subtracted)

    def create_masks(self, ranges: Ranges | None = None) -> Masks:
        """Return the self-mask and the pairwise masks. Works only once, because masks must not be reused.

        The pairwise masks cancel only between members with equal ``ranges``. Otherwise a leader could isolate one
        update, by giving all other members ranges in which their updates are rounded to zero.
        """
        binding = b""
        if ranges is not None:
            encoded_ranges = ranges.weight.to_bytes(8, "big") + ranges.levels
            binding = hashlib.sha256(encoded_ranges).digest()
        added, subtracted = self._pairwise_keys(b"mask", binding)

        self._has_created_masks = True
        self._encapsulated.clear()  # so that the pairwise keys cannot be derived again
        return Masks(added=[self.seed, *added], subtracted=subtracted)

    def _pairwise_keys(self, label: bytes, binding: bytes = b"") -> tuple[list[bytes], list[bytes]]:
        """Return the keys of the masks that this node adds, and the keys of the masks that it subtracts."""
        is_ready_member = bool(self.seed) and self.is_ready
        if not is_ready_member or self._has_created_masks:
            raise ValueError("the masks are not ready, or have already been used")

        added = []
        subtracted = []
        local = (self.node, self._public_key)
        for peer in sorted(self._other_members()):
            peer_key, received = self._decapsulated[peer]
            sent = self._encapsulated[peer]
            remote = (peer, peer_key)
            # Both nodes put the lower name and its encapsulation first, so they derive the same key.
            if self.node < peer:
                key = self._derive_key(label, local, remote, kems=[sent, received], binding=binding)
                added.append(key)
            else:
                key = self._derive_key(label, remote, local, kems=[received, sent], binding=binding)
                subtracted.append(key)
        return added, subtracted

    def _other_members(self) -> set[NodeName]:
        return set(self.cohort.members) - {self.node}

    def _derive_key(
        self, label: bytes, first: _Party, second: _Party, *, kems: list[_Encapsulation], binding: bytes = b""
    ) -> bytes:
        """Derive a pairwise key for ``label`` from X25519 and ML-KEM. Both nodes must use the same argument order."""
        first_name, first_key = first
        second_name, second_key = second
        peer_key = second_key if first_name == self.node else first_key
        try:
            x25519_secret = self._private_key.exchange(X25519PublicKey.from_public_bytes(peer_key))
        except ValueError:
            raise RemoteError("sum: not a valid X25519 key") from None

        names = _length_prefixed(first_name) + _length_prefixed(second_name)
        transcript = first_key + second_key + b"".join(kem.transcript for kem in kems)
        domain = b"p2pfl-node/sum-" + label + b"/1\0"
        info = domain + self.cohort_id + names + transcript + binding

        kem_secrets = [kem.secret for kem in kems]
        key_material = b"".join([x25519_secret, *kem_secrets])
        return HKDF(SHA256(), length=KEY_BYTES, salt=None, info=info).derive(key_material)


def _length_prefixed(name: NodeName) -> bytes:
    return len(name).to_bytes(2, "big") + name.encode()
