"""An independent implementation of section 6 of docs/internals/protocol.md, checked against the product's messages.

Only private keys come from the product. A change that fails here changes the protocol: update the specification.
"""

import hashlib
import hmac
import math
import struct
from itertools import accumulate, pairwise, permutations
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR

from appliance.aggregation.serialization import parse
from tests.unit.federation.secagg.sites import SHARED, SUM, Sites, evaluation_statistics, random_weights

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
        case float():
            return b"\xcb" + struct.pack(">d", value)
    return bytes([value]) if value < 128 else bytes([0xCC, value]) if value < 256 else struct.pack(">BH", 0xCD, value)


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
        fields = {"type": "Roster"} | {name: getattr(self.cohort, name) for name in names}
        fields["encoding"] = 2
        if sites.plan.study.privacy == SHARED:
            fields["reports"] = msgspec.to_builtins(self.cohort.reports)
        fields["owners"] = self.cohort.owners
        content = packed(fields)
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

    def key(self, label: bytes, a: str, b: str, *kems: tuple[bytes, bytes], binding: bytes = b"") -> bytes:
        publics = [self.agreements[name].advertisement.public_key for name in (a, b)]
        shared = self.agreements[a]._private_key.exchange(X25519PublicKey.from_public_bytes(publics[1]))
        names = b"".join(struct.pack(">H", len(name)) + name.encode() for name in (a, b))
        info = label + b"\0" + self.id + names + b"".join(publics) + b"".join(transcript for _, transcript in kems)
        return hkdf(shared + b"".join(secret for secret, _ in kems), info + binding)

    def pairwise_keys(self, label: bytes, me: str, binding: bytes = b"") -> list[tuple[int, bytes]]:
        """Return the sign and the key of each pairwise mask of a member."""
        pairs = [sorted((me, peer)) for peer in ROWS.keys() - {me}]
        return [
            (1 if me == a else -1, self.key(label, a, b, self.kem(a, b), self.kem(b, a), binding=binding))
            for a, b in pairs
        ]


def integers(content: bytes, widths: list[int]) -> list[int]:
    """Split a vector into little-endian integers of these numbers of words."""
    assert len(content) == 4 * sum(widths)
    return [int.from_bytes(content[4 * start : 4 * end], "little") for start, end in pairwise([0, *accumulate(widths)])]


def without_masks(content: bytes, widths: list[int], masks: list[tuple[int, bytes]]) -> list[int]:
    """Remove the masks from each integer, modulo its own width."""
    values = integers(content, widths)
    for sign, key in masks:
        mask = integers(stream(key, sum(widths)).tobytes(), widths)
        values = [
            (value - sign * each) % 2 ** (32 * width) for value, each, width in zip(values, mask, widths, strict=True)
        ]
    return values


def bound(level: int) -> float:
    return 2.0 ** (4 * level - 152)


def level(change: Any) -> int:
    return next(each for each in range(1, 72) if bound(each) > np.abs(change).max()) if change.any() else 0


@pytest.fixture
def sites(tmp_path: Path) -> Sites:
    sites = Sites(tmp_path, 5, max_samples=MAX_SAMPLES)
    sites.train({name: (random_weights(index + 1), rows) for index, (name, rows) in enumerate(ROWS.items())}, {})
    sites.mask_and_sum(list(ROWS), threshold=3)
    return sites


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [SUM, SHARED], ids=["rounded weights", "shared site metrics"])
def test_ranges_masked_updates_and_model_are_as_specified(tmp_path: Path, privacy: Any) -> None:
    rng, scales = np.random.default_rng(0), {"a": 1e-6, "b": 0.0, "c": 3e3}
    base = {name: rng.normal(0, scale or 1, 50).astype(np.float32) for name, scale in scales.items()}
    trained = {
        me: {name: (base[name] + rng.normal(0, scales[name], 50)).astype(np.float32) for name in base} for me in ROWS
    }
    changes = {me: [trained[me][name].astype(float) - base[name] for name in base] for me in ROWS}
    statistics = {me: evaluation_statistics(20, 50, seed) for seed, me in enumerate(ROWS)}
    sites = Sites(tmp_path, 5, privacy=privacy, base=base)
    sites.train({me: (trained[me], rows + 5) for me, rows in ROWS.items()}, statistics)
    masked_sum = sites.mask_and_sum(list(ROWS), threshold=3)
    spec = Specification(sites)
    assert spec.id == spec.cohort.id
    weights = {me: rows + 5 if privacy == SHARED else rows for me, rows in ROWS.items()}

    for me in ROWS:
        masks = spec.pairwise_keys(b"p2pfl-node/sum-range/1", me)
        weight, *words = without_masks(sites.masked_ranges[me], [2] + [1] * 71 * len(base), masks)
        assert weight == weights[me]
        assert [word != 0 for word in words] == [index < level(change) for change in changes[me] for index in range(71)]
        if privacy == SHARED:
            norm = math.ceil(4 * math.log2(np.linalg.norm(changes[me])))
            assert spec.cohort.reports[me].norms.parameters == pytest.approx(2 ** (norm / 4))
    total, levels = sum(weights.values()), [max(level(changes[me][index]) for me in ROWS) for index in range(len(base))]
    assert (sites.ranges.weight, sites.ranges.levels) == (total, bytes(levels))

    binding = hashlib.sha256(struct.pack(">Q", total) + bytes(levels)).digest()
    # The loss; the samples, correct predictions, 3 x 2 counts by class and 3 x 10 by confidence; the score histograms.
    statistics_widths = [4] + [2] * (2 + 6 + 30) + [1] * 10_000
    widths, sums = [2, 1, 2] + [1] * len(base) + statistics_widths + [1] * 150, np.zeros((3, 50))
    for me in ROWS:
        masks = [(1, spec.agreements[me].seed), *spec.pairwise_keys(b"p2pfl-node/sum-mask/1", me, binding)]
        values = without_masks(bytes(sites.masked[me]), widths, masks)
        assert values[:-150] == [weights[me], 1, total, *levels, *integers(statistics[me], statistics_widths)]
        words = np.array(values[-150:], np.uint32).view(np.int32).reshape(3, 50)
        for actual, change, agreed in zip(words, changes[me], levels, strict=True):
            assert np.abs(actual - change * weights[me] / total * 2**30 / bound(agreed)).max() <= 0.501
        sums += words
    model = parse(sites.model(sites.unmask(masked_sum)), sites.layout)
    for name, words, agreed in zip(base, sums, levels, strict=True):
        assert np.array_equal(model[name], (base[name] + words * bound(agreed) / 2**30).astype(np.float32))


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
