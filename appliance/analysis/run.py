"""Steps through an analysis with committed totals, and encodes what it asks next."""

import functools
import json
import warnings
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from appliance.aggregation import exact_sums
from appliance.analysis.interface import Analysis, AnalysisError, EmptyRows, Rows
from appliance.analysis.result import decode_tables, encode_tables
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, compute_digest
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.transcript import (
    INTEGER_BYTES,
    MAX_ERROR_LENGTH,
    MAX_QUESTION_BYTES,
    Contribution,
    Question,
    Totals,
    Transcript,
)

MAX_RESULT_BYTES = MAX_QUESTION_BYTES // INTEGER_BYTES * exact_sums.RESULT_BYTES_PER_INTEGER
_NO_TABLES = b"{}"
_NO_STUDY = compute_digest(b"")


@dataclass(frozen=True, slots=True)
class _End:
    """How an analysis has ended: its encoded tables, and its error, which is "" if nothing failed."""

    result: bytes = _NO_TABLES
    error: str = ""


_Step = list[NDArray[Any]] | _End


class _Stepper:
    """One generator, and what it has last yielded or returned."""

    def __init__(self, analysis: Analysis, rows: Rows, options: Mapping[str, Any]) -> None:
        # A copy with sorted keys, because the study's digest does not cover their order.
        sorted_json = json.dumps(dict(options), sort_keys=True)
        self._start = functools.partial(analysis, rows, json.loads(sorted_json))
        self._generator: Generator[Any, Any, Any] | None = None
        self.step: _Step = []

    def advance(self, totals: Totals | None) -> None:
        """Start the generator, or send it the totals of its last arrays."""
        try:
            if self._generator is None:
                self._generator = self._start()
                if not isinstance(self._generator, Generator):
                    raise AnalysisError("it is not a generator: yield a list of arrays, and return the tables")

            answer: Any = None  # sending None starts the generator
            if totals is not None and not isinstance(self.step, _End):
                answer = _split(totals, self.step)
            yielded = self._generator.send(answer)
            self.step = _to_arrays(yielded)
        except StopIteration as end:
            self.step = _to_end(end.value)
        except AnalysisError as error:
            self.step = _End(error=str(error) or "it has raised AnalysisError")


class Run:
    """An analysis at one site.

    A second generator runs on an empty table, and must give the same shapes, result and error. Therefore nothing but
    the masked numbers depends on this site's rows, and an auditor can recompute the result from the totals.

    Attributes:
        shares_errors: whether an exception on the empty table becomes the result, instead of being raised.
    """

    def __init__(self, analysis: Analysis, rows: Rows, options: Mapping[str, Any]) -> None:
        self.shares_errors = True
        self._on_own_rows: _Stepper | None = None
        if not isinstance(rows, EmptyRows):
            self._on_own_rows = _Stepper(analysis, rows, options)
        self._on_empty_table = _Stepper(analysis, EmptyRows(), options)
        self._received: list[Totals] | None = None
        self._step: _Step = []

    def contribute(self, transcript: Transcript) -> Contribution:
        """Replay the totals that this run has not seen, and return this site's input to the next round.

        A run that has raised an exception can't continue.

        Raises:
            OperatorError: the transcript is not of this analysis, or a number can't be encoded.
            Exception: whatever the analysis raises on this site's rows, except AnalysisError.
        """
        if self._received is None:
            self._received = []
            self._advance(totals=None)

        seen = len(self._received)
        if transcript.sums[:seen] != tuple(self._received):
            raise OperatorError("the committed totals differ from those that this site has used")
        for totals in transcript.sums[seen:]:
            if not _totals_fit_step(totals, self._step, self._next_sum):
                raise OperatorError(
                    f"sum {self._next_sum} answers another question than this version of the analysis asks"
                )
            self._received.append(totals)
            self._advance(totals)

        if isinstance(self._step, _End):
            return _encode_end(self._step)

        integers, floats = _flatten(self._step)
        if problem := transcript.find_limit_error(len(integers), len(floats)):
            return _encode_end(_End(error=problem))
        _require_range(self._step, self._next_sum)

        question = Question(
            digest=_question_digest(self._step, self._next_sum), integers=len(integers), floats=len(floats)
        )
        return Contribution(question=question, numbers=exact_sums.encode_numbers(integers, floats))

    @property
    def _next_sum(self) -> int:
        """The number of the next sum, from 1."""
        return len(self._received or ()) + 1

    def _advance(self, totals: Totals | None) -> None:
        """Advance both generators. End the analysis with an error if their next steps differ in more than numbers."""
        if self._on_own_rows is not None:
            self._on_own_rows.advance(totals)

        try:
            with warnings.catch_warnings(action="ignore"):
                self._on_empty_table.advance(totals)
        except MemoryError:
            raise
        except Exception as error:  # a plug-in may raise anything
            text = f"it must also run on a table without rows: {type(error).__name__}: {error}"
            if not self.shares_errors:
                raise OperatorError(text) from error
            self._step = _End(error=text)
            return

        expected = self._on_empty_table.step
        step = expected if self._on_own_rows is None else self._on_own_rows.step
        self._step = step

        both_have_ended = isinstance(step, _End) and isinstance(expected, _End)
        if both_have_ended and step == expected:
            return
        if isinstance(step, _End) or isinstance(expected, _End):
            self._step = _End(error="its end or its result depends on a site's own rows; use only the totals")
        elif _question_digest(step, self._next_sum) != _question_digest(expected, self._next_sum):
            self._step = _End(error=f"the shapes or types in sum {self._next_sum} differ on a table without rows")


def recompute(analysis: Analysis, options: Mapping[str, Any], transcript: Transcript) -> bytes:
    """Return the result that follows from the totals, without any data. Raises OperatorError."""
    contribution = Run(analysis, EmptyRows(), options).contribute(transcript)
    extended = exact_sums.extend_transcript(transcript, contribution.question, contribution.numbers, sites=1)
    result = extended.result
    if result is None or not contribution.question.is_final:
        raise OperatorError("the totals end before the analysis does")
    return result


def begins_with(analysis: Analysis, options: Mapping[str, Any], transcript: Transcript) -> bool:
    """Return whether a transcript's first totals answer this analysis's first question."""
    run = Run(analysis, EmptyRows(), options)
    question = run.contribute(Transcript(study=transcript.study)).question
    if not transcript.sums:
        return False
    return transcript.sums[0].question == question.digest


def run_locally(
    analysis: Analysis, options: Mapping[str, Any], sites: Mapping[str, Rows], study: Digest = _NO_STUDY
) -> tuple[Transcript, str]:
    """Run an analysis in this process, with the arithmetic of a cluster. Return its transcript, and its error or "".

    Raises the same exceptions as ``Run.contribute``.
    """
    runs = [Run(analysis, rows, options) for rows in sites.values()]

    transcript = Transcript(study=study)
    while True:
        contributions = [run.contribute(transcript) for run in runs]
        question = _common_question(list(sites), contributions)
        transcript = exact_sums.add_contributions(transcript, contributions)
        if question.is_final:
            return transcript, question.error


def require_summable(yielded: object) -> None:
    """Raise AnalysisError or OperatorError unless what an analysis has yielded first can be summed."""
    _require_range(_to_arrays(yielded), number=1)


def _common_question(sites: Sequence[str], contributions: Sequence[Contribution]) -> Question:
    """Return the question that all sites ask. Raises OperatorError if their questions differ."""
    questions = [contribution.question for contribution in contributions]
    differing = [site for site, question in zip(sites, questions, strict=True) if question != questions[0]]
    if not differing:
        return questions[0]

    errors = {question.error for question in questions if question.error}
    details = "".join(f": {error}" for error in sorted(errors))
    raise OperatorError(f"{sites[0]} and {differing[0]} computed different sums or results{details}")


def _to_arrays(yielded: object) -> list[NDArray[Any]]:
    if not isinstance(yielded, list | tuple):
        raise AnalysisError("it must yield a list of arrays, even of one: (total,) = yield [array]")

    arrays = [np.array(values) for values in yielded]
    numeric_kinds = "biuf"  # boolean, signed integer, unsigned integer, float
    if any(array.dtype.kind not in numeric_kinds for array in arrays):
        raise AnalysisError("it must yield arrays of integers or floats")
    return arrays


def _to_end(tables: object) -> _End:
    try:
        result = encode_tables(tables)
    except ValueError as error:
        return _End(error=f"its result is invalid: {error}")
    if len(result) > MAX_RESULT_BYTES:
        return _End(error=f"its result has {len(result):,} bytes, and the limit is {MAX_RESULT_BYTES:,}")

    decoded = decode_tables(result)
    errors = [f"{name}: {table.error}" for name, table in decoded.items() if table.error]
    return _End(result=result, error="; ".join(errors))


def _encode_end(end: _End) -> Contribution:
    error = escape_unprintable(end.error)
    if len(error) > MAX_ERROR_LENGTH:
        error = error[: MAX_ERROR_LENGTH - 3] + "..."
    return exact_sums.encode_result(end.result, error)


def _is_float(array: NDArray[Any]) -> bool:
    return array.dtype.kind == "f"


def _question_digest(arrays: Sequence[NDArray[Any]], number: int) -> Digest:
    """Return a digest of a sum's number, and of the type and shape of each array. The values do not affect it."""
    layouts = [[_is_float(array), *array.shape] for array in arrays]
    description = json.dumps([number, *layouts])
    return compute_digest(description.encode())


def _flatten(arrays: Sequence[NDArray[Any]]) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return all integers of the arrays as one vector, and all their floats as another vector."""
    # np.concatenate needs at least one array.
    integers = [np.empty(0, np.int64)]
    floats = [np.empty(0, np.float64)]
    for array in arrays:
        if _is_float(array):
            floats.append(array.astype(np.float64).ravel())
        else:
            integers.append(array.astype(np.int64).ravel())
    return np.concatenate(integers), np.concatenate(floats)


def _totals_fit_step(totals: Totals, step: _Step, number: int) -> bool:
    """Return whether the totals fit the arrays that an analysis has yielded for sum ``number``."""
    if isinstance(step, _End):
        return False

    integers, floats = _flatten(step)
    has_same_sizes = len(totals.integers) == integers.nbytes and len(totals.floats) == floats.nbytes
    return has_same_sizes and totals.question == _question_digest(step, number)


def _split(totals: Totals, arrays: Sequence[NDArray[Any]]) -> list[NDArray[Any]]:
    """Return the totals as new arrays of the same shapes as ``arrays``."""
    remaining_integers: NDArray[Any] = np.frombuffer(totals.integers, "<i8")
    remaining_floats: NDArray[Any] = np.frombuffer(totals.floats, "<f8")

    answer = []
    for array in arrays:
        if _is_float(array):
            taken, remaining_floats = np.split(remaining_floats, [array.size])
        else:
            taken, remaining_integers = np.split(remaining_integers, [array.size])
        answer.append(taken.reshape(array.shape).copy())
    return answer


def _require_range(arrays: Sequence[NDArray[Any]], number: int) -> None:
    for index, array in enumerate(arrays, start=1):
        if _is_float(array):
            limit = float(exact_sums.MAX_FLOAT)
        else:
            limit = float(exact_sums.MAX_INTEGER)

        is_in_range = np.abs(array.astype(np.float64)) < limit  # false for NaN
        if not is_in_range.all():
            raise OperatorError(
                f"array {index} of sum {number} has a number that is NaN, infinite, or beyond {limit:.0e}; leave out "
                "missing values, and check this site's table for very large ones"
            )
