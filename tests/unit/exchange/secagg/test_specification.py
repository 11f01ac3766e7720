"""An independent implementation of section 6 of docs/internals/protocol.md, checked against the product's messages.

Only private keys come from the product. A change that fails here changes the protocol: update the specification.
"""

import hashlib
import hmac
import struct
from itertools import permutations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR

from tests.unit.exchange.secagg.sites import LAYOUT, Sites, random_weights

ROWS = {"node0": 96, "node1": 192, "node2": 256, "node3": 384}
"""Training rows per cohort member; node4 only holds shares."""
MAX_SAMPLES = 1000
PRIME = 2**521 - 1


def packed(value: Any) -> bytes:
    """Return the shortest msgpack of a short value."""
    match value:
        case str():
            raw = value.encode()
            return (bytes([0xA0 | len(raw)]) if len(raw) < 32 else bytes([0xD9, len(raw)])) + raw
        case tuple():
            return bytes([0x90 | len(value)]) + b"".join(map(packed, value))
        case dict():
            return bytes([0x80 | len(value)]) + b"".join(packed(key) + packed(each) for key, each in value.items())
    return bytes([value])


def hkdf(secret: bytes, info: bytes) -> bytes:
    return hmac.digest(hmac.digest(bytes(32), secret, "sha256"), info + b"\1", "sha256")


def stream(key: bytes, count: int) -> Any:
    return np.frombuffer(Cipher(AES(key), CTR(bytes(16))).encryptor().update(bytes(4 * count)), "<u4")


class Specification:
    """The specification's key derivation for one cohort."""

    def __init__(self, sites: Sites) -> None:
        self.agreements = sites.agreements
        self.cohort = self.agreements["node0"].cohort
        names = ["cluster", "leader", "term", "study", "study_digest", "round", "attempt", "base"]
        names += ["voters", "members", "holders"]
        content = packed({"type": "Roster"} | {name: getattr(self.cohort, name) for name in names})
        self.id = hashlib.sha256(b"p2pfl-node/roster/1\0" + content).digest()
        self.shares: dict[tuple[str, str], Any] = {
            (a, b): self.agreements[a].handle_keys(b, self.agreements[b].advertisement)
            for a, b in permutations(ROWS, 2)
        }
        self.shares |= {
            (a, "node4"): self.agreements[a].handle_keys("node4", self.agreements["node4"].advertisement) for a in ROWS
        }

    def kem(self, a: str, b: str) -> tuple[bytes, bytes]:
        """Return the secret that a encapsulated for b, and b's ML-KEM key followed by a's ciphertext."""
        ciphertext = self.shares[a, b].kem
        return self.agreements[b]._kem_key.decapsulate(ciphertext), self.agreements[
            b
        ].advertisement.kem_key + ciphertext

    def key(self, label: bytes, a: str, b: str, *kems: tuple[bytes, bytes]) -> bytes:
        publics = [self.agreements[name].advertisement.public_key for name in (a, b)]
        shared = self.agreements[a]._private_key.exchange(X25519PublicKey.from_public_bytes(publics[1]))
        names = b"".join(struct.pack(">H", len(name)) + name.encode() for name in (a, b))
        info = label + b"\0" + self.id + names + b"".join(publics) + b"".join(transcript for _, transcript in kems)
        return hkdf(shared + b"".join(secret for secret, _ in kems), info)


@pytest.fixture
def sites(tmp_path: Path) -> Sites:
    sites = Sites(tmp_path, 5, max_samples=MAX_SAMPLES)
    sites.train({name: (random_weights(index + 1), rows) for index, (name, rows) in enumerate(ROWS.items())}, {})
    sites.mask_and_sum(list(ROWS), threshold=3)
    return sites


def test_masked_update_unmasks_as_specified(sites: Sites) -> None:
    spec = Specification(sites)
    assert spec.id == spec.cohort.id
    step = (2**31 - 1) // len(ROWS) / 8
    for index, (me, rows) in enumerate(ROWS.items()):
        values = np.frombuffer(sites.masked[me], "<u4")
        values = values - stream(spec.agreements[me].seed, len(values))
        for peer in ROWS.keys() - {me}:
            low, high = sorted((me, peer))
            key = spec.key(b"p2pfl-node/sum-mask/1", low, high, spec.kem(low, high), spec.kem(high, low))
            mask = stream(key, len(values))
            values = values - mask if me == low else values + mask
        assert values[:5].tolist() == [rows, 0, 0, 0, 1]
        after = random_weights(index + 1)
        change = np.concatenate([(after[t.name].astype(float) - sites.base_weights[t.name]).ravel() for t in LAYOUT])
        expected = np.rint(np.clip(change, -8, 8) * step * rows / MAX_SAMPLES).astype(np.int64)
        actual = values[-len(change) :].view(np.int32)
        assert np.abs(actual - expected).max() <= 1, "equal up to rounding"


def test_three_share_holders_reconstruct_seed_as_specified(sites: Sites) -> None:
    spec, seed = Specification(sites), sites.agreements["node2"].seed
    shares = {}
    for holder in ("node0", "node1", "node4"):
        key = spec.key(b"p2pfl-node/sum-share/1", "node2", holder, spec.kem("node2", holder))
        plaintext = AESGCM(key).decrypt(bytes(12), spec.shares["node2", holder].sealed, spec.id)
        assert plaintext[:32] == hashlib.sha256(b"p2pfl-node/lock/1\0" + seed).digest()
        shares[spec.cohort.holders.index(holder) + 1] = int.from_bytes(plaintext[32:], "big")
    total = 0
    for x, y in shares.items():
        for z in shares.keys() - {x}:
            y = y * z * pow(z - x, -1, PRIME) % PRIME  # noqa: PLW2901
        total = (total + y) % PRIME
    assert total.to_bytes(32, "big") == seed
