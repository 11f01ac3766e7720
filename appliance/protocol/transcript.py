"""The transcript of an analysis: its committed totals and, at the end, its result.

Each version of an analysis is a whole transcript, so it is stored, replicated and retained like a model.
"""

from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from appliance.common.ids import Digest, compute_digest
from appliance.protocol.base import decode_with

MAX_SUMS = 220
"""A plug-in may yield 200 times. The other sums compare its rows with those of earlier studies."""
MAX_QUESTION_BYTES = 8 * 2**20
MAX_TRANSCRIPT_BYTES = 32 * 2**20
MAX_ENCODED_TRANSCRIPT_BYTES = MAX_TRANSCRIPT_BYTES + 2**20
"""A script's transcript also has the questions of its sums."""
MAX_ERROR_LENGTH = 600
MAX_CALL_LENGTH = 300
INTEGER_BYTES = 8
"""The width of an integer in a masked sum (``appliance.aggregation.exact_sums``)."""
FLOAT_BYTES = 64
"""The width of a float in a masked sum."""
_TOTAL_BYTES = 8
"""The width of an integer or a float in ``Totals``."""


class Question(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What the sites add in one round of an analysis. A site takes part only in a sum of its own question.

    Attributes:
        digest: covers the position of the sum, and the shapes and types of its arrays. In the final round, it is the
            digest of the result, of which every site contributes a copy.
        integers, floats: the length of a contribution, in which the integers come first.
        is_final: whether the analysis has ended.
        error: the reason why the analysis, or a part of it, has failed. It follows from the totals alone.
        call: the names, types and shapes in a script's call of ``federated_sum``, for people.
    """

    digest: Digest
    integers: Annotated[int, Meta(ge=0, le=MAX_QUESTION_BYTES)] = 0
    floats: Annotated[int, Meta(ge=0, le=MAX_QUESTION_BYTES)] = 0
    is_final: bool = False
    error: Annotated[str, Meta(max_length=MAX_ERROR_LENGTH)] = ""
    call: Annotated[str, Meta(max_length=MAX_CALL_LENGTH)] = ""

    def __post_init__(self) -> None:
        if self.size > MAX_QUESTION_BYTES:
            raise ValueError("the question is too large")

        if self.is_final:
            has_misplaced_field = self.floats != 0  # the result is summed as integers
        else:
            has_misplaced_field = self.error != ""  # only the final question reports a failure
        if has_misplaced_field or not self.error.isprintable() or not self.call.isprintable():
            raise ValueError("the question is malformed")

    @property
    def size(self) -> int:
        """The length of a contribution's numbers, in bytes."""
        return INTEGER_BYTES * self.integers + FLOAT_BYTES * self.floats


def select_differing(questions: Mapping[str, Question], site: str) -> dict[str, Question]:
    """Return a site's question, and that of the first site that asks another."""
    other = min(name for name, question in questions.items() if question != questions[site])
    return {site: questions[site], other: questions[other]}


def describe_differing_calls(questions: Mapping[str, Question]) -> str:
    """Describe the differing questions of sites that run a script. The text enters the replicated state."""
    calls = []
    for site, question in sorted(questions.items()):
        calls.append(f"{site} makes no further call" if question.is_final else f"{site} sums {question.call}")

    remedy = "give every site the same calls, names, shapes and types"
    if len({question.call for question in questions.values()}) == 1:
        remedy = "their labels differ, so reindex them to one list"
    return f"the calls of federated_sum differ: {', but '.join(calls)}; {remedy}"


class Contribution(Struct, frozen=True, forbid_unknown_fields=True):
    """One site's encoded numbers for a question: the update that its trainer submits."""

    question: Question
    numbers: bytes

    def __post_init__(self) -> None:
        if len(self.numbers) != self.question.size:
            raise ValueError("the numbers do not match the question")

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, content: bytes | memoryview) -> "Contribution":
        """Decode a contribution. Raises RemoteError if it is malformed."""
        reason = "this study is an analysis, which only the built-in trainer can run"
        return decode_with(msgspec.msgpack.Decoder(cls), content, reason)


class Totals(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The result of one sum: its question's ``digest`` and ``call``, and little-endian int64 and float64 totals."""

    question: Digest
    integers: bytes
    floats: bytes
    call: str = ""


class Transcript(Struct, frozen=True, forbid_unknown_fields=True):
    """The content of one version of an analysis.

    Attributes:
        study: the study's digest.
        result: JSON (``appliance.analysis.result``); None until the analysis has ended.
    """

    study: Digest
    sums: tuple[Totals, ...] = ()
    result: bytes | None = None

    @property
    def size(self) -> int:
        """The size of the totals in bytes."""
        return sum(len(totals.integers) + len(totals.floats) for totals in self.sums)

    def find_limit_error(self, integers: int, floats: int) -> str:
        """Return the limit that another sum of this length would exceed; empty if there is none."""
        question_bytes = INTEGER_BYTES * integers + FLOAT_BYTES * floats
        if question_bytes > MAX_QUESTION_BYTES:
            number = len(self.sums) + 1
            return f"sum {number} has {question_bytes:,} bytes, and the limit is {MAX_QUESTION_BYTES:,}; ask for less"

        if len(self.sums) >= MAX_SUMS:
            return f"it has not ended after {MAX_SUMS} sums, which is the limit"

        added_bytes = _TOTAL_BYTES * (integers + floats)
        if self.size + added_bytes > MAX_TRANSCRIPT_BYTES:
            return f"its totals exceed the limit of {MAX_TRANSCRIPT_BYTES:,} bytes; divide it into several studies"
        return ""

    @property
    def digest(self) -> Digest:
        return compute_digest(self.encode())

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, content: bytes | memoryview) -> "Transcript":
        """Decode a transcript. Raises RemoteError if it is malformed."""
        return decode_with(msgspec.msgpack.Decoder(cls), content, "not the transcript of an analysis")
