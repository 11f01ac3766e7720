"""Wide integers add like Python's, and their sum reveals only the totals."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from appliance.aggregation.wide_ring import WideRing, Words, to_integer, to_words

WIDTHS = 1, 2, 8, 1, 4
RING = WideRing(WIDTHS)
VALUES = st.tuples(*(st.integers(-2, 2) | st.integers(0, 2 ** (32 * width) - 1) for width in WIDTHS))


def encode(values) -> Words:
    pairs = zip(values, WIDTHS, strict=True)
    return to_words(b"".join((value % 2 ** (32 * width)).to_bytes(4 * width, "little") for value, width in pairs))


@given(st.lists(VALUES, min_size=1, max_size=6))
def test_each_integer_is_added_modulo_its_own_width(vectors) -> None:
    assert np.array_equal(RING.add(map(encode, vectors)), encode(map(sum, zip(*vectors, strict=True))))


@given(VALUES, VALUES)
def test_subtraction_borrows_within_each_integer(first, second) -> None:
    difference = RING.reduce(encode(first).astype(np.int64) - encode(second))
    assert np.array_equal(difference, encode(a - b for a, b in zip(first, second, strict=True)))


def test_sum_does_not_reveal_the_number_of_negative_terms() -> None:
    terms = (2, 2, 2), (-1, 3, 4), (-5, -5, 16)
    assert len({RING.add(encode([term] * len(WIDTHS)) for term in each).tobytes() for each in terms}) == 1


def test_integer_is_little_endian() -> None:
    assert to_integer(np.array([1, 2], np.uint32)) == 1 + 2 * 2**32
