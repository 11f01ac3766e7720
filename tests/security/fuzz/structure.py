"""Structure-aware msgpack mutation: decodes a value, changes it in a few places, and re-encodes it.

Flipping a byte usually makes msgpack invalid, so the input stops at the decoder. A mutated value is still valid msgpack
and reaches our own validation. The functions are pure and deterministic for a seed; libFuzzer's byte-level mutator is
passed in.
"""

import math
import random
from collections.abc import Callable

import msgspec

from appliance.cluster.consensus import wal

ByteMutator = Callable[[bytes, int], bytes]
"""A byte-level mutator. Takes the input and the maximum output size."""
Mutator = Callable[[bytes, int, int], bytes]
"""Takes the input, the maximum output size and a seed."""

FRAMED = 0x80
"""Flag in the first byte of an input for the target ``log``: wrap the rest in a valid frame."""
BYTE_MUTATION_RATE = 0.2
"""Fraction of mutations left to libFuzzer, so that the encoding itself is fuzzed too."""
_MAX_CHANGES = 3
_MAX_DEPTH = 60
"""Maximum nesting depth to traverse. msgspec has a much higher limit, which it enforces itself."""

_EDGE_VALUES: tuple[object, ...] = (
    *(
        None,
        True,
        False,
        0,
        1,
        -1,
        127,
        128,
        2**31,
        2**53,
        10**12,
        2**62 - 1,
        2**62,
        2**63 - 1,
        2**63,
        2**64 - 1,
        -(2**63),
    ),
    *(0.0, -0.0, 1.0, -1.0, 5e-324, 1.7976931348623157e308, math.inf, -math.inf, math.nan),
    *("", "\x00", "\n", "node1", "é", "a" * 64, b"", bytes(8), bytes(32), bytes(256)),
)
_CODEC_ERRORS = (msgspec.MsgspecError, UnicodeError, RecursionError, TypeError, ValueError, OverflowError)
"""Errors from decoding arbitrary bytes or re-encoding the result, e.g. for an invalid key or an out-of-range date."""


def mutate(content: bytes, max_size: int, seed: int, mutate_bytes: ByteMutator) -> bytes:
    """Mutate a few values in ``content``, or fall back to ``mutate_bytes`` if it is not msgpack."""
    rng = random.Random(seed)
    changed = None if rng.random() < BYTE_MUTATION_RATE else _mutate_msgpack(content, rng, mutate_bytes)
    return mutate_bytes(content, max_size) if changed is None or len(changed) > max_size else changed


def mutate_log(content: bytes, max_size: int, seed: int, mutate_bytes: ByteMutator) -> bytes:
    """Mutate an input for the target ``log``: a selector byte followed by msgpack, bare or in frames."""
    rng = random.Random(seed)
    if len(content) < 2 or rng.random() < BYTE_MUTATION_RATE:
        return mutate_bytes(content, max_size)
    if content[0] & FRAMED:
        return content[:1] + mutate(content[1:], max_size - 1, seed, mutate_bytes)
    payloads, position = [], 1
    while position < len(content):
        payload, position = wal.decode_frame(content, position)
        if payload is None:
            return mutate_bytes(content, max_size)
        payloads.append(payload)
    chosen = rng.randrange(len(payloads))
    payloads[chosen] = mutate(payloads[chosen], max_size, seed, mutate_bytes)
    if rng.random() < 0.1:
        payloads.insert(chosen, rng.choice(payloads))
    framed = content[:1] + b"".join(map(wal.encode_frame, payloads))
    return mutate_bytes(content, max_size) if len(framed) > max_size else framed


def _mutate_msgpack(content: bytes, rng: random.Random, mutate_bytes: ByteMutator) -> bytes | None:
    """Return mutated msgpack, or None if the input cannot be decoded or the result cannot be encoded."""
    try:
        value = msgspec.msgpack.decode(content)
        for _ in range(rng.randint(1, _MAX_CHANGES)):
            value = _mutate_value(value, rng, mutate_bytes, list(_flatten(value)))
        return msgspec.msgpack.encode(value)
    except _CODEC_ERRORS:
        return None


def _flatten(value: object, depth: int = 0) -> list[object]:
    """Return a value and all values nested in it."""
    values = [value]
    if depth < _MAX_DEPTH:
        for each in _children(value):
            values += _flatten(each, depth + 1)
    return values


def _children(value: object) -> list[object]:
    if isinstance(value, dict):
        return list(value.values())
    return list(value) if isinstance(value, list) else []


def _mutate_value(value: object, rng: random.Random, mutate_bytes: ByteMutator, others: list[object]) -> object:
    """Apply one mutation, usually to a nested value and otherwise to the value itself."""
    children = _children(value)
    if children and rng.random() < 0.8:  # most validation is on the leaves
        chosen = rng.randrange(len(children))
        part = _mutate_value(children[chosen], rng, mutate_bytes, others)
        if isinstance(value, dict):
            return {key: part if index == chosen else old for index, (key, old) in enumerate(value.items())}
        return [*children[:chosen], part, *children[chosen + 1 :]]
    if rng.random() < 0.2:
        return rng.choice([*others, *_EDGE_VALUES])
    return _mutate_by_type(value, rng, mutate_bytes, others)


def _mutate_by_type(value: object, rng: random.Random, mutate_bytes: ByteMutator, others: list[object]) -> object:
    match value:
        case bool() | None:
            return rng.choice(_EDGE_VALUES)
        case int():
            return rng.choice((value + 1, value - 1, -value, value * 2, value ^ (1 << rng.randrange(63))))
        case float():
            return rng.choice((-value, value * 2, value / 3, value + 1, math.nan, math.inf))
        case str():
            return mutate_bytes(value.encode(), len(value) + 16).decode(errors="replace")
        case bytes():
            # Statements, entries and states are nested msgpack.
            inner = _mutate_msgpack(value, rng, mutate_bytes) if value and rng.random() < 0.7 else None
            return mutate_bytes(value, len(value) + 16) if inner is None else inner
        case list():
            return _mutate_list(value, rng, others)
        case dict():
            return _mutate_dict(value, rng, others)
    return rng.choice(_EDGE_VALUES)


def _mutate_list(value: list[object], rng: random.Random, others: list[object]) -> list[object]:
    index = rng.randint(0, len(value))
    match rng.randrange(4 if value else 1):
        case 0:
            return [*value[:index], rng.choice([*others, *_EDGE_VALUES]), *value[index:]]
        case 1:
            return [*value[:index], *value[index + 1 :]]
        case 2:
            return [*value[:index], *value[max(0, index - 1) :]]
    return rng.sample(value, len(value))


def _mutate_dict(value: dict[object, object], rng: random.Random, others: list[object]) -> dict[object, object]:
    keys = list(value)
    if not keys or rng.random() < 0.3:
        return {**value, rng.choice(["node1", "x", "", *keys]): rng.choice([*others, *_EDGE_VALUES])}
    chosen = rng.choice(keys)
    if rng.random() < 0.5:
        return {key: old for key, old in value.items() if key != chosen}
    return {rng.choice(keys) if key == chosen else key: old for key, old in value.items()}


MUTATORS: dict[str, Callable[[bytes, int, int, ByteMutator], bytes]] = {
    **dict.fromkeys(
        (
            *("mesh", "statement", "to_leader", "to_participant", "consensus", "member", "snapshot", "voters"),
            *("certificates", "studies", "kept_update", "residual", "anchor"),
        ),
        mutate,
    ),
    "log": mutate_log,
}
"""Mutators for the targets whose input is or contains msgpack. The other targets use libFuzzer's default."""
