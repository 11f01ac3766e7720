"""Shamir secret sharing: any ``threshold`` shares reconstruct the secret, and fewer reveal nothing about it."""

import itertools
import secrets

from hypothesis import given
from hypothesis import strategies as st

from appliance.federation.secagg.shamir import combine_shares, create_shares


@given(st.binary(min_size=32, max_size=32), st.integers(1, 6), st.integers(0, 3))
def test_any_threshold_subset_of_shares_reconstructs_secret(secret: bytes, threshold: int, more: int) -> None:
    shares = dict(enumerate(create_shares(secret, threshold, threshold + more, secrets.token_bytes), start=1))
    for subset in itertools.combinations(shares, threshold):
        assert combine_shares({x: shares[x] for x in subset}) == secret


def test_shares_below_threshold_are_consistent_with_any_secret() -> None:
    """Given two of three shares, the third can be chosen to reconstruct any secret."""
    secret, other = bytes(range(32)), bytes(32)
    first, second, _ = create_shares(secret, 3, 3, secrets.token_bytes)
    known = {1: first, 2: second}
    assert combine_shares(known) != secret
    # The polynomial through (0, other), (1, first) and (2, second) has degree 2, like the dealer's.
    prime = 2**521 - 1
    a, b, c = int.from_bytes(other, "big"), int.from_bytes(first, "big"), int.from_bytes(second, "big")
    third = (a - 3 * b + 3 * c) % prime
    assert combine_shares({**known, 3: third.to_bytes(66, "big")}) == other


def test_corrupted_share_does_not_reconstruct_secret() -> None:
    shares = create_shares(bytes(32), 2, 2, secrets.token_bytes)
    assert combine_shares({1: shares[0], 2: bytes(66)}) != bytes(32)
