"""Regenerates envelopes.json after an intended format change (python -m tests.compatibility.vectors.make_envelopes).

The keys, the reply secret, the RSA secret and the salt are fixed. The wrapped keys are random (OAEP and ML-KEM are
randomized), so each run gives different bytes. Recipient: recipient.pem, and the ML-KEM key of the seed 00 01 .. 3f.
"""

import json
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.mlkem import MLKEM768PrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from appliance.cluster.crypto.envelope import seal
from appliance.cluster.crypto.envelope.header import KEM_BYTES, EnvelopeKind, Header
from appliance.cluster.crypto.envelope.keys import PrivateKey, RecipientKey, round_key_id, unwrap, wrap
from appliance.cluster.crypto.envelope.stream import CHUNK_BYTES, TAG_BYTES

FOLDER = Path(__file__).parent
ROUND_KEY = bytes(range(32))
SALT, OTHER_SALT = bytes(range(100, 116)), bytes(range(116, 132))
PAYLOAD = b"p2pfl-node test vector"
KEM_SEED = bytes(range(64))
REPLY_SECRET = bytes(range(200, 232))

# The reasons keep the wording in envelopes.json; test_vectors.py maps them to the current error texts.
NOT_AUTHENTIC = "envelope: its content is not authentic"
TRUNCATED_HEADER = "envelope: cut short in its header"

Case = tuple[str, str, bytes]


def recipient(*, hybrid: bool, secret: bytes = b"") -> PrivateKey:
    """Return the recipient's private key for a suite. With a secret, it is a reply key."""
    loaded = load_pem_private_key((FOLDER / "recipient.pem").read_bytes(), None)
    assert isinstance(loaded, RSAPrivateKey)
    return PrivateKey(loaded, MLKEM768PrivateKey.from_seed_bytes(KEM_SEED) if hybrid else None, secret)


def _flip(envelope: bytes, offset: int) -> bytes:
    return envelope[:offset] + bytes([envelope[offset] ^ 1]) + envelope[offset + 1 :]


def _sealed(
    to: RecipientKey, private: PrivateKey, payload: bytes, kind: EnvelopeKind = EnvelopeKind.TO_LEADER
) -> bytes:
    _, wrapped = wrap(to)
    header = Header(kind=kind, term=3, round=7, key_id=to.id, salt=SALT, wrapped=wrapped)
    return seal.seal_content([payload], unwrap(wrapped, private), header)


def _proposed(payload: bytes, salt: bytes = SALT) -> bytes:
    header = Header(kind=EnvelopeKind.PROPOSED, term=3, round=7, key_id=round_key_id(ROUND_KEY), salt=salt, wrapped=b"")
    return seal.seal_content([payload], ROUND_KEY, header)


def _corrupted(good: bytes, header_size: int, *, hybrid: bool) -> list[Case]:
    """Return variants of an envelope, each truncated or corrupted in one field."""
    last = good[header_size:]
    cases = [
        ("no bytes", TRUNCATED_HEADER, b""),
        ("cut in the magic", TRUNCATED_HEADER, good[:3]),
        ("cut in the fixed header", TRUNCATED_HEADER, good[:71]),
        ("cut in the wrapped key", TRUNCATED_HEADER, good[: header_size - 1]),
        ("cut before the chunks", "envelope: cut short, or its last chunk is empty", good[:header_size]),
        ("cut in the tag", "envelope: cut short, or its last chunk is empty", good[: header_size + 15]),
        ("cut in the chunk", NOT_AUTHENTIC, good[:-1]),
        ("one byte too many", NOT_AUTHENTIC, good + b"\x00"),
        ("its chunk twice", NOT_AUTHENTIC, good + last),
        ("wrong magic", "envelope: not an envelope (wrong magic)", _flip(good, 0)),
        ("unknown version", "envelope: format version 0 is unknown", _flip(good, 4)),
        ("unknown kind", "envelope: kind 0 is unknown", _flip(good, 5)),
        ("other kind", NOT_AUTHENTIC, good[:5] + b"\x02" + good[6:]),
        (
            "other length of the wrapped key",
            f"envelope: a wrapped key of {(header_size - 72) ^ 1} bytes is not allowed for this kind",
            _flip(good, 7) + b"\x00",
        ),
        ("an earlier term", NOT_AUTHENTIC, good[:15] + b"\x02" + good[16:]),
        ("term out of range", "envelope: the term or the round is out of range", good[:8] + b"\xff" + good[9:]),
        ("another round", NOT_AUTHENTIC, good[:23] + b"\x08" + good[24:]),
        ("other key id", "envelope: is sealed to another key", _flip(good, 24)),
        ("other salt", NOT_AUTHENTIC, _flip(good, 56)),
        ("other wrapped key, RSA", "envelope: its wrapped key is not authentic", _flip(good, 72)),
        ("other content", NOT_AUTHENTIC, _flip(good, header_size)),
        ("other tag", NOT_AUTHENTIC, _flip(good, len(good) - 1)),
    ]
    if hybrid:
        cases.append(("other wrapped key, ML-KEM", NOT_AUTHENTIC, _flip(good, header_size - KEM_BYTES)))
    return cases


def _suite(*, hybrid: bool) -> tuple[list[dict[str, str]], list[dict[str, str]]]:
    private = recipient(hybrid=hybrid)
    suite = "rsa+mlkem768" if hybrid else "rsa"
    good = _sealed(private.recipient, private, PAYLOAD)
    header_size = len(good) - len(PAYLOAD) - TAG_BYTES
    other = recipient(hybrid=not hybrid)
    golden = [
        (f"{suite}, to the leader", PAYLOAD, good),
        (f"{suite}, empty payload", b"", _sealed(private.recipient, private, b"")),
        (
            f"{suite}, to a participant",
            PAYLOAD,
            _sealed(private.recipient, private, PAYLOAD, EnvelopeKind.TO_PARTICIPANT),
        ),
    ]
    rejected = [
        *_corrupted(good, header_size, hybrid=hybrid),
        ("of the other suite", "envelope: is sealed to another key", _sealed(other.recipient, other, PAYLOAD)),
        ("under the round key", "envelope: is sealed to another key", _proposed(PAYLOAD)),
    ]
    return (
        [{"key": suite, "name": name, "payload": p.hex(), "envelope": e.hex()} for name, p, e in golden],
        [{"key": suite, "name": f"{suite}: {name}", "reason": r, "envelope": e.hex()} for name, r, e in rejected],
    )


def _replies(*, hybrid: bool) -> tuple[list[dict[str, str]], list[dict[str, str]]]:
    """Return envelopes sealed to a reply key: one valid, and several with a missing or wrong reply secret."""
    private = recipient(hybrid=hybrid, secret=REPLY_SECRET)
    suite = "rsa+mlkem768" if hybrid else "rsa"
    key = f"{suite}, reply"
    good = _sealed(private.recipient, private, PAYLOAD, EnvelopeKind.TO_PARTICIPANT)
    without_secret, other = recipient(hybrid=hybrid), recipient(hybrid=hybrid, secret=REPLY_SECRET[::-1])
    rejected = [
        ("without the secret", _sealed(without_secret.recipient, without_secret, PAYLOAD, EnvelopeKind.TO_PARTICIPANT)),
        ("with another secret", _sealed(other.recipient, other, PAYLOAD, EnvelopeKind.TO_PARTICIPANT)),
    ]
    return (
        [{"key": key, "name": f"{suite}, an answer", "payload": PAYLOAD.hex(), "envelope": good.hex()}],
        [
            {
                "key": suite,
                "name": f"{key}: opened without the secret",
                "reason": NOT_AUTHENTIC,
                "envelope": good.hex(),
            },
            *(
                {"key": key, "name": f"{key}: sealed {n}", "reason": NOT_AUTHENTIC, "envelope": e.hex()}
                for n, e in rejected
            ),
        ],
    )


def _proposed_models() -> tuple[list[dict[str, str]], list[dict[str, str]]]:
    good, same_salt, other_salt = _proposed(PAYLOAD), _proposed(PAYLOAD[::-1]), _proposed(PAYLOAD, OTHER_SALT)
    to_key = _sealed(recipient(hybrid=False).recipient, recipient(hybrid=False), PAYLOAD)
    rejected = [
        ("cut in the chunk", NOT_AUTHENTIC, good[:-1]),
        ("another's header", NOT_AUTHENTIC, other_salt[:72] + good[72:]),
        (
            "another's tag, with the same salt and so the same nonce",
            NOT_AUTHENTIC,
            good[:-TAG_BYTES] + same_salt[-TAG_BYTES:],
        ),
        ("another's chunk", NOT_AUTHENTIC, good[:72] + other_salt[72:]),
        ("sealed to a key", "envelope: is sealed under another key", to_key),
        ("of another round key", "envelope: is sealed under another key", _flip(good, 24)),
        (
            "with a wrapped key",
            "envelope: a wrapped key of 256 bytes is not allowed for this kind",
            good[:6] + b"\x01\x00" + good[8:] + bytes(256),
        ),
    ]
    return (
        [{"key": "round key", "name": "proposed", "payload": PAYLOAD.hex(), "envelope": good.hex()}],
        [
            {"key": "round key", "name": f"proposed model: {n}", "reason": r, "envelope": e.hex()}
            for n, r, e in rejected
        ],
    )


def main() -> None:
    """Write the file."""
    assert len(PAYLOAD) < CHUNK_BYTES
    suites = (False, True)
    parts = [*(_suite(hybrid=one) for one in suites), *(_replies(hybrid=one) for one in suites), _proposed_models()]
    content = {
        "round_key": ROUND_KEY.hex(),
        "kem_seed": KEM_SEED.hex(),
        "reply_secret": REPLY_SECRET.hex(),
        "term": 3,
        "round": 7,
        "golden": [case for golden, _ in parts for case in golden],
        "refused": [case for _, rejected in parts for case in rejected],
    }
    (FOLDER / "envelopes.json").write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
