"""Shamir secret sharing (Shamir 1979, "How to Share a Secret") over the field of integers modulo 2^521 - 1.

Any ``threshold`` shares reconstruct the secret, and fewer reveal nothing about it.
"""

from collections.abc import Mapping

from appliance.common.random import RandomBytes

SHARE_BYTES = 66
SECRET_BYTES = 32
_PRIME = 2**521 - 1


def deal(secret: bytes, threshold: int, holders: int, random: RandomBytes) -> list[bytes]:
    """Split a secret into one share per holder, at x = 1, 2, ..."""
    polynomial = [int.from_bytes(secret, "big"), *(_element(random) for _ in range(threshold - 1))]
    return [_value(polynomial, x).to_bytes(SHARE_BYTES, "big") for x in range(1, holders + 1)]


def value_at(x: int, shares: Mapping[int, bytes]) -> int:
    """Evaluate the Lagrange polynomial through ``shares``, which are keyed by x. Its value at 0 is the secret."""
    total = 0
    for own, share in shares.items():
        above, below = 1, 1
        for other in shares.keys() - {own}:
            above = above * (x - other) % _PRIME
            below = below * (own - other) % _PRIME
        total += int.from_bytes(share, "big") * above * pow(below, -1, _PRIME)
    return total % _PRIME


def combine(shares: Mapping[int, bytes]) -> bytes | None:
    """Reconstruct the secret from at least ``threshold`` shares. Return None if the result is too large to be one."""
    secret = value_at(0, shares)
    return secret.to_bytes(SECRET_BYTES, "big") if secret >> (8 * SECRET_BYTES) == 0 else None


def _element(random: RandomBytes) -> int:
    while (element := int.from_bytes(random(SHARE_BYTES), "big") & _PRIME) == _PRIME:
        pass
    return element


def _value(polynomial: list[int], x: int) -> int:
    value = 0
    for coefficient in reversed(polynomial):
        value = (value * x + coefficient) % _PRIME
    return value
