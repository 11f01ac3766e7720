"""Structure-aware msgpack mutation: decodes a value, changes it in a few places, and re-encodes it.

Flipping a byte usually makes msgpack invalid, so the input stops at the decoder. A mutated value is still valid msgpack
and reaches our own validation. The functions are pure and deterministic for a seed; libFuzzer's byte-level mutator is
passed in.
"""

import math
import random
from collections.abc import Callable

import msgspec

from appliance.storage import wal

Bytes = Callable[[bytes, int], bytes]
"""A byte-level mutator. Takes the input and the maximum output size."""
Mutator = Callable[[bytes, int, int], bytes]
"""Takes the input, the maximum output size and a seed."""

FRAMED = 0x80
"""Flag in the first byte of an input for the target ``log``: wrap the rest in a valid frame."""
PLAIN_SHARE = 0.2
"""Fraction of mutations left to libFuzzer, so that the encoding itself is fuzzed too."""
_MOST_CHANGES = 3
_DEEP = 60
"""Maximum nesting depth to traverse. msgspec has a much higher limit, which it enforces itself."""

_VALUES: tuple[object, ...] = (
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
_BROKEN = (msgspec.MsgspecError, UnicodeError, RecursionError, TypeError, ValueError, OverflowError)
"""Errors from decoding arbitrary bytes or re-encoding the result, e.g. for an invalid key or an out-of-range date."""


def mutate(content: bytes, most: int, seed: int, plain: Bytes) -> bytes:
    """Mutate a few values in ``content``, or fall back to ``mutate_bytes`` if it is not msgpack."""
    chance = random.Random(seed)
    changed = None if chance.random() < PLAIN_SHARE else _mutated(content, chance, plain)
    return plain(content, most) if changed is None or len(changed) > most else changed


def mutate_log(content: bytes, most: int, seed: int, plain: Bytes) -> bytes:
    """Mutate an input for the target ``log``: a selector byte followed by msgpack, bare or in frames."""
    chance = random.Random(seed)
    if len(content) < 2 or chance.random() < PLAIN_SHARE:
        return plain(content, most)
    if content[0] & FRAMED:
        return content[:1] + mutate(content[1:], most - 1, seed, plain)
    payloads, position = [], 1
    while position < len(content):
        payload, position = wal.decode_frame(content, position)
        if payload is None:
            return plain(content, most)
        payloads.append(payload)
    chosen = chance.randrange(len(payloads))
    payloads[chosen] = mutate(payloads[chosen], most, seed, plain)
    if chance.random() < 0.1:
        payloads.insert(chosen, chance.choice(payloads))
    framed = content[:1] + b"".join(map(wal.encode_frame, payloads))
    return plain(content, most) if len(framed) > most else framed


def _mutated(content: bytes, chance: random.Random, plain: Bytes) -> bytes | None:
    """Return mutated msgpack, or None if the input cannot be decoded or the result cannot be encoded."""
    try:
        value = msgspec.msgpack.decode(content)
        for _ in range(chance.randint(1, _MOST_CHANGES)):
            value = _changed(value, chance, plain, list(_inside(value)))
        return msgspec.msgpack.encode(value)
    except _BROKEN:
        return None


def _inside(value: object, depth: int = 0) -> list[object]:
    """Return a value and all values nested in it."""
    found = [value]
    if depth < _DEEP:
        for each in _children(value):
            found += _inside(each, depth + 1)
    return found


def _children(value: object) -> list[object]:
    if isinstance(value, dict):
        return list(value.values())
    return list(value) if isinstance(value, list) else []


def _changed(value: object, chance: random.Random, plain: Bytes, others: list[object]) -> object:
    """Apply one mutation, usually to a nested value and otherwise to the value itself."""
    children = _children(value)
    if children and chance.random() < 0.8:  # most validation is on the leaves
        chosen = chance.randrange(len(children))
        part = _changed(children[chosen], chance, plain, others)
        if isinstance(value, dict):
            return {key: part if place == chosen else old for place, (key, old) in enumerate(value.items())}
        return [*children[:chosen], part, *children[chosen + 1 :]]
    if chance.random() < 0.2:
        return chance.choice([*others, *_VALUES])
    return _of_its_kind(value, chance, plain, others)


def _of_its_kind(value: object, chance: random.Random, plain: Bytes, others: list[object]) -> object:
    match value:
        case bool() | None:
            return chance.choice(_VALUES)
        case int():
            return chance.choice((value + 1, value - 1, -value, value * 2, value ^ (1 << chance.randrange(63))))
        case float():
            return chance.choice((-value, value * 2, value / 3, value + 1, math.nan, math.inf))
        case str():
            return plain(value.encode(), len(value) + 16).decode(errors="replace")
        case bytes():
            # Statements, entries and states are nested msgpack.
            inner = _mutated(value, chance, plain) if value and chance.random() < 0.7 else None
            return plain(value, len(value) + 16) if inner is None else inner
        case list():
            return _list(value, chance, others)
        case dict():
            return _dict(value, chance, others)
    return chance.choice(_VALUES)


def _list(value: list[object], chance: random.Random, others: list[object]) -> list[object]:
    place = chance.randint(0, len(value))
    match chance.randrange(4 if value else 1):
        case 0:
            return [*value[:place], chance.choice([*others, *_VALUES]), *value[place:]]
        case 1:
            return [*value[:place], *value[place + 1 :]]
        case 2:
            return [*value[:place], *value[max(0, place - 1) :]]
    return chance.sample(value, len(value))


def _dict(value: dict[object, object], chance: random.Random, others: list[object]) -> dict[object, object]:
    keys = list(value)
    if not keys or chance.random() < 0.3:
        return {**value, chance.choice(["node1", "x", "", *keys]): chance.choice([*others, *_VALUES])}
    chosen = chance.choice(keys)
    if chance.random() < 0.5:
        return {key: old for key, old in value.items() if key != chosen}
    return {chance.choice(keys) if key == chosen else key: old for key, old in value.items()}


MUTATORS: dict[str, Callable[[bytes, int, int, Bytes], bytes]] = {
    **dict.fromkeys(
        (
            *("mesh", "statement", "to_leader", "to_participant", "consensus", "member", "snapshot", "voters"),
            *("certificates", "studies", "kept_update", "residual"),
        ),
        mutate,
    ),
    "log": mutate_log,
}
"""Mutators for the targets whose input is or contains msgpack. The other targets use libFuzzer's default."""
