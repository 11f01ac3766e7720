"""A site's input to a sum of an analysis, and the transcript that results from the sum.

An input is the constant 1, then the site's numbers (``appliance.aggregation.exact_sums``). All of it is wide integers.
"""

import numpy as np

from appliance.aggregation.exact_sums import extend_transcript, word_widths
from appliance.aggregation.wide_ring import WORD_BYTES, WideRing, Words, to_integer, to_words
from appliance.common.errors import ApplianceError, RemoteError
from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.shards import VectorShape
from appliance.protocol.transcript import Contribution, Question, Transcript

_COUNT_WORDS = 2
"""The width of the constant 1, whose sum counts the inputs."""


def vector_shape(question: Question) -> VectorShape:
    """Return the shape of the inputs that answer a question. The header spans the whole vector."""
    widths = np.concatenate([[_COUNT_WORDS], word_widths(question)])
    ring = WideRing(widths)
    return VectorShape(size=WORD_BYTES * ring.size, header=ring)


def input_vector(update: bytes | memoryview, question: Question) -> Words:
    """Return the input for an encoded ``Contribution``. Raises ApplianceError if it answers another question."""
    contribution = Contribution.decode(update)
    if contribution.question != question:
        raise ApplianceError("the finished update answers another question")

    input_count = (1).to_bytes(_COUNT_WORDS * WORD_BYTES, "little")
    return to_words(input_count + contribution.numbers)


def next_transcript(base: bytes | memoryview, question: Question, total: Words, sites: int) -> bytes:
    """Return the transcript ``base`` extended by the sum, bit-identical on every node. Raises InvalidSumError."""
    input_count = to_integer(total[:_COUNT_WORDS])
    if input_count != sites:
        raise InvalidSumError(f"it is not the sum of {sites} updates")

    try:
        transcript = Transcript.decode(base)
        numbers = total[_COUNT_WORDS:].tobytes()
        return extend_transcript(transcript, question, numbers, sites).encode()
    except RemoteError as error:
        raise InvalidSumError(error.reason) from None
