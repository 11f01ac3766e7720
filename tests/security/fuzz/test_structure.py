"""The structure-aware mutator: most outputs are valid msgpack, so they get further than byte flips do."""

import itertools
import random

import msgspec
import pytest

from appliance.cluster.consensus import wal
from appliance.cluster.raft.messages import Entry
from tests.security.fuzz.structure import MUTATORS, mutate, mutate_log
from tests.security.fuzz.targets import TARGETS

VALUE = {
    "term": 3,
    "kind": "vote",
    "loss": 0.5,
    "none": None,
    "inner": msgspec.msgpack.encode([1, "a"]),
    "list": [1, 2],
}
CONTENT = msgspec.msgpack.encode(VALUE)
SEEDS = range(400)


def flip(content: bytes, max_size: int) -> bytes:
    """Stand in for libFuzzer's byte-level mutator."""
    rng = random.Random(content)
    return bytes(rng.choice((byte, rng.randrange(256))) for byte in content)[:max_size]


def test_mutate_is_deterministic_and_respects_max_size() -> None:
    for seed in SEEDS:
        changed = mutate(CONTENT, 100, seed, flip)
        assert changed == mutate(CONTENT, 100, seed, flip)
        assert len(changed) <= 100


def test_most_mutations_are_valid_msgpack_with_different_value() -> None:
    valid = 0
    for seed in SEEDS:
        try:
            valid += msgspec.msgpack.decode(mutate(CONTENT, 4096, seed, flip)) != VALUE
        except (msgspec.MsgspecError, UnicodeDecodeError):
            continue
    assert valid > 0.6 * len(SEEDS)


def test_mutate_changes_adds_and_removes_fields_including_nested_msgpack() -> None:
    decoded = []
    for seed in SEEDS:
        try:
            decoded.append(msgspec.msgpack.decode(mutate(CONTENT, 4096, seed, flip)))
        except (msgspec.MsgspecError, UnicodeDecodeError):
            continue
    maps = [each for each in decoded if isinstance(each, dict)]
    assert len(maps) < len(decoded)
    for key, value in VALUE.items():
        assert any(each.get(key, value) != value for each in maps), f"{key} is never changed"
        assert any(key not in each for each in maps), f"{key} is never removed"
    assert any(each.keys() > VALUE.keys() for each in maps)
    inner = [each["inner"] for each in maps if isinstance(each.get("inner"), bytes)]
    assert any(each != VALUE["inner"] and each[:1] in {b"\x91", b"\x92", b"\x93"} for each in inner)


@pytest.mark.parametrize("content", [b"", b"\xc1", b"\x92\x01", b"\xa1\xff", b"\x91" * 1500])
def test_invalid_msgpack_falls_back_to_byte_mutator(content: bytes) -> None:
    for seed in SEEDS:
        assert mutate(content, 4096, seed, flip) == flip(content, 4096)


def test_mutate_log_usually_keeps_frame_checksums_valid() -> None:
    content = b"\0" + b"".join(
        wal.encode_frame(msgspec.msgpack.encode([("entry", Entry(n, 1, "data", b"d"))])) for n in (1, 2)
    )
    valid = 0
    for seed in SEEDS:
        changed = mutate_log(content, 4096, seed, flip)
        payload, end = wal.decode_frame(changed, 1)
        valid += payload is not None and wal.decode_frame(changed, end)[0] is not None and changed != content
    assert valid > 0.6 * len(SEEDS)


def test_every_mutator_has_target_and_accepts_arbitrary_bytes() -> None:
    assert MUTATORS.keys() <= TARGETS.keys()
    for (name, mutator), seed in itertools.product(MUTATORS.items(), range(50)):
        content = random.Random(f"{name} {seed}").randbytes(seed)
        assert len(mutator(content, 4096, seed, flip)) <= 4096
