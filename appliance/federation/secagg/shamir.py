"""Shamir secret sharing (Shamir 1979, "How to Share a Secret") over the field of integers modulo 2^521 - 1.

Any ``threshold`` shares reconstruct the secret, and fewer reveal nothing about it.
"""

from collections.abc import Mapping

from appliance.common.random import RandomBytes

SHARE_BYTES = 66
SECRET_BYTES = 32
_PRIME = 2**521 - 1


def create_shares(secret: bytes, threshold: int, holders: int, random: RandomBytes) -> list[bytes]:
    """Split a secret into one share per holder, at x = 1, 2, ..."""
    polynomial = [int.from_bytes(secret, "big"), *(_random_element(random) for _ in range(threshold - 1))]
    return [_evaluate(polynomial, x).to_bytes(SHARE_BYTES, "big") for x in range(1, holders + 1)]


def interpolate(x: int, shares: Mapping[int, bytes]) -> int:
    """Evaluate the Lagrange polynomial through ``shares``, which are keyed by x. Its value at 0 is the secret."""
    total = 0
    for x_i, share in shares.items():
        numerator, denominator = 1, 1
        for x_j in shares.keys() - {x_i}:
            numerator = numerator * (x - x_j) % _PRIME
            denominator = denominator * (x_i - x_j) % _PRIME
        total += int.from_bytes(share, "big") * numerator * pow(denominator, -1, _PRIME)
    return total % _PRIME


def combine_shares(shares: Mapping[int, bytes]) -> bytes | None:
    """Reconstruct the secret from at least ``threshold`` shares. Return None if the result exceeds 32 bytes."""
    secret = interpolate(0, shares)
    return secret.to_bytes(SECRET_BYTES, "big") if secret >> (8 * SECRET_BYTES) == 0 else None


def _random_element(random: RandomBytes) -> int:
    while (element := int.from_bytes(random(SHARE_BYTES), "big") & _PRIME) == _PRIME:
        pass
    return element


def _evaluate(polynomial: list[int], x: int) -> int:
    value = 0
    for coefficient in reversed(polynomial):
        value = (value * x + coefficient) % _PRIME
    return value
