"""The encoding of an analysis's numbers as fixed-point integers, whose sum does not depend on the order of the sites.

A total of floats is the exact sum of the sites' float64 values, rounded once. Magnitudes below 2^-198 (about 1e-59)
lose digits, because they are rounded to a multiple of 2^-250.
"""

import math

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from appliance.aggregation.wide_ring import WORD_BYTES
from appliance.common.errors import RemoteError
from appliance.common.ids import compute_digest
from appliance.protocol.transcript import FLOAT_BYTES, INTEGER_BYTES, Contribution, Question, Totals, Transcript

_FRACTION_BITS = 250
MAX_INTEGER, MAX_FLOAT = 2**53, 2**250
"""The limits of a site's magnitudes. The sum of 1,000 sites does not overflow."""
RESULT_BYTES_PER_INTEGER = 4


def word_widths(question: Question) -> NDArray[np.int64]:
    """Return the number of 32-bit words of each number."""
    return np.repeat([INTEGER_BYTES // WORD_BYTES, FLOAT_BYTES // WORD_BYTES], [question.integers, question.floats])


def encode_numbers(integers: NDArray[np.int64], floats: NDArray[np.float64]) -> bytes:
    """Encode flat arrays, whose magnitudes must be below the limits."""
    scaled = (round(math.ldexp(value, _FRACTION_BITS)) for value in floats.tolist())
    return integers.astype("<i8").tobytes() + b"".join(x.to_bytes(FLOAT_BYTES, "little", signed=True) for x in scaled)


def encode_result(result: bytes, error: str = "") -> Contribution:
    """Encode a JSON result as integers. Their sum is a multiple of it, so nodes without a contribution learn it too."""
    padded = result + b" " * (-len(result) % RESULT_BYTES_PER_INTEGER)
    integers = np.frombuffer(padded, "<u4").astype("<i8")
    return Contribution(Question(compute_digest(padded), len(integers), is_final=True, error=error), integers.tobytes())


def extend_transcript(transcript: Transcript, question: Question, total: bytes, sites: int) -> Transcript:
    """Append the sum of the contributions of ``sites`` sites. Raises RemoteError if no contributions give that sum."""
    integers = np.frombuffer(total, "<i8", question.integers)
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
    floats = np.array([value / (1 << _FRACTION_BITS) for value in scaled], "<f8")
    is_too_large = (integers > sites * MAX_INTEGER) | (integers < -sites * MAX_INTEGER)
    if is_too_large.any() or (np.abs(floats) > float(sites * MAX_FLOAT)).any():
        raise RemoteError("a total is out of range")
    return replace(transcript, sums=(*transcript.sums, Totals(question.digest, integers.tobytes(), floats.tobytes())))
