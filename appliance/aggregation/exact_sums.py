"""The encoding of an analysis's numbers as fixed-point integers, whose sum does not depend on the order of the sites.

A total of floats is the exact sum of the sites' float64 values, rounded once. Magnitudes below 2^-198 (about 1e-59)
lose digits, because they are rounded to a multiple of 2^-250.
"""

import math
from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, to_words
from appliance.common.errors import RemoteError
from appliance.common.ids import compute_digest
from appliance.protocol.transcript import FLOAT_BYTES, INTEGER_BYTES, Contribution, Question, Totals, Transcript

_FRACTION_BITS = 250
# The limits on the magnitudes of a site's numbers. The sum of 1,000 sites does not overflow.
MAX_INTEGER = 2**53
MAX_FLOAT = 2**250

RESULT_BYTES_PER_INTEGER = 4


def word_widths(question: Question) -> NDArray[np.int64]:
    """Return the number of 32-bit words of each number."""
    widths = [INTEGER_BYTES // WORD_BYTES, FLOAT_BYTES // WORD_BYTES]
    return np.repeat(widths, repeats=[question.integers, question.floats])


def encode_numbers(integers: NDArray[np.int64], floats: NDArray[np.float64]) -> bytes:
    """Encode flat arrays, whose magnitudes must be below ``MAX_INTEGER`` and ``MAX_FLOAT``."""
    encoded_integers = integers.astype("<i8").tobytes()
    scaled = (round(math.ldexp(value, _FRACTION_BITS)) for value in floats.tolist())
    encoded_floats = b"".join(value.to_bytes(FLOAT_BYTES, "little", signed=True) for value in scaled)
    return encoded_integers + encoded_floats


def encode_result(result: bytes, error: str = "") -> Contribution:
    """Encode a JSON result as integers.

    All sites contribute the same integers, so a node without a contribution learns the result by dividing their sum.
    """
    padding = -len(result) % RESULT_BYTES_PER_INTEGER
    padded = result + b" " * padding
    integers = np.frombuffer(padded, "<u4").astype("<i8")
    question = Question(digest=compute_digest(padded), integers=len(integers), is_final=True, error=error)
    return Contribution(question=question, numbers=integers.tobytes())


def extend_transcript(transcript: Transcript, question: Question, total: bytes, sites: int) -> Transcript:
    """Append the sum of the contributions of ``sites`` sites. Raises RemoteError if no contributions give that sum."""
    integers = np.frombuffer(total, "<i8", count=question.integers)
    if question.is_final:
        words, remainders = np.divmod(integers, sites)
        result = words.astype("<u4").tobytes()
        if remainders.any() or compute_digest(result) != question.digest:
            raise RemoteError("it is not the result on which the sites agreed")
        return replace(transcript, result=result)

    if problem := transcript.find_limit_error(question.integers, question.floats):
        raise RemoteError(problem)

    offsets = range(INTEGER_BYTES * question.integers, len(total), FLOAT_BYTES)
    scaled = [int.from_bytes(total[offset : offset + FLOAT_BYTES], "little", signed=True) for offset in offsets]
    scale = 1 << _FRACTION_BITS
    floats = np.array([value / scale for value in scaled], "<f8")

    max_integer = sites * MAX_INTEGER
    is_integer_too_large = (integers > max_integer) | (integers < -max_integer)
    is_float_too_large = np.abs(floats) > float(sites * MAX_FLOAT)
    if is_integer_too_large.any() or is_float_too_large.any():
        raise RemoteError("a total is out of range")

    totals = Totals(question=question.digest, integers=integers.tobytes(), floats=floats.tobytes(), call=question.call)
    return replace(transcript, sums=(*transcript.sums, totals))


def add_contributions(transcript: Transcript, contributions: Sequence[Contribution]) -> Transcript:
    """Append the sum of unmasked contributions that answer one question."""
    question = contributions[0].question
    total = b""
    if question.size:
        ring = WideRing(word_widths(question))
        words = (to_words(contribution.numbers) for contribution in contributions)
        total = ring.add(words).tobytes()
    return extend_transcript(transcript, question, total, sites=len(contributions))
