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
    constant_term = int.from_bytes(secret, "big")
    random_coefficients = [_random_element(random) for _ in range(threshold - 1)]
    polynomial = [constant_term, *random_coefficients]
    return [_evaluate(polynomial, x).to_bytes(SHARE_BYTES, "big") for x in range(1, holders + 1)]


def interpolate(x: int, shares: Mapping[int, bytes]) -> int:
    """Evaluate the Lagrange polynomial through ``shares``, which are keyed by x. Its value at 0 is the secret."""
    total = 0
    for x_i, share in shares.items():
        numerator = 1
        denominator = 1
        for x_j in shares.keys() - {x_i}:
            numerator = numerator * (x - x_j) % _PRIME
            denominator = denominator * (x_i - x_j) % _PRIME

        y_i = int.from_bytes(share, "big")
        inverse_denominator = pow(denominator, -1, _PRIME)
        total += y_i * numerator * inverse_denominator
    return total % _PRIME


def combine_shares(shares: Mapping[int, bytes]) -> bytes | None:
    """Reconstruct the secret from at least ``threshold`` shares. Return None if the result exceeds 32 bytes."""
    secret = interpolate(x=0, shares=shares)
    if secret.bit_length() > 8 * SECRET_BYTES:
        return None
    return secret.to_bytes(SECRET_BYTES, "big")


def _random_element(random: RandomBytes) -> int:
    """Return a uniformly random element of the field, by rejection sampling."""
    while True:
        number = int.from_bytes(random(SHARE_BYTES), "big")
        element = number & _PRIME  # the prime is 521 one bits, so this keeps the lowest 521 bits
        if element < _PRIME:
            return element


def _evaluate(polynomial: list[int], x: int) -> int:
    """Evaluate a polynomial, whose first coefficient is the constant term, by Horner's method."""
    value = 0
    for coefficient in reversed(polynomial):
        value = (value * x + coefficient) % _PRIME
    return value
