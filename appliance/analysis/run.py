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
from appliance.aggregation.wide_ring import WideRing, to_words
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
    result: bytes = _NO_TABLES
    error: str = ""


_Step = list[NDArray[Any]] | _End


class _Stepper:
    """One generator, and what it has last yielded or returned."""

    def __init__(self, analysis: Analysis, rows: Rows, options: Mapping[str, Any]) -> None:
        # A copy with sorted keys, because the study's digest does not cover their order.
        self._start = functools.partial(analysis, rows, json.loads(json.dumps(dict(options), sort_keys=True)))
        self._generator: Generator[Any, Any, Any] | None = None
        self.step: _Step = []

    def advance(self, totals: Totals | None) -> None:
        """Start the generator, or send it the totals of its last arrays."""
        try:
            if self._generator is None:
                self._generator = self._start()
                if not isinstance(self._generator, Generator):
                    raise AnalysisError("it is not a generator: yield a list of arrays, and return the tables")
            answer: Any = None if totals is None or isinstance(self.step, _End) else _split(totals, self.step)
            self.step = _to_arrays(self._generator.send(answer))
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
        self._own = None if isinstance(rows, EmptyRows) else _Stepper(analysis, rows, options)
        self._empty = _Stepper(analysis, EmptyRows(), options)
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
            self._advance(None)
        if transcript.sums[: len(self._received)] != tuple(self._received):
            raise OperatorError("the committed totals differ from those that this site has used")
        for totals in transcript.sums[len(self._received) :]:
            if isinstance(self._step, _End) or not _answers(
                totals, _question_digest(self._step, self._sum), self._step
            ):
                raise OperatorError(f"sum {self._sum} answers another question than this version of the analysis asks")
            self._received.append(totals)
            self._advance(totals)
        if isinstance(self._step, _End):
            return _encode_end(self._step)
        integers, floats = _flatten(self._step)
        if problem := transcript.find_limit_error(len(integers), len(floats)):
            return _encode_end(_End(error=problem))
        _require_range(self._step, self._sum)
        question = Question(_question_digest(self._step, self._sum), len(integers), len(floats))
        return Contribution(question, exact_sums.encode_numbers(integers, floats))

    @property
    def _sum(self) -> int:
        """The number of the next sum, from 1."""
        return len(self._received or ()) + 1

    def _advance(self, totals: Totals | None) -> None:
        if self._own is not None:
            self._own.advance(totals)
        try:
            with warnings.catch_warnings(action="ignore"):
                self._empty.advance(totals)
        except MemoryError:
            raise
        except Exception as error:  # a plug-in may raise anything
            text = f"it must also run on a table without rows: {type(error).__name__}: {error}"
            if not self.shares_errors:
                raise OperatorError(text) from error
            self._step = _End(error=text)
            return
        expected = self._empty.step
        self._step = step = expected if self._own is None else self._own.step
        if isinstance(step, _End) or isinstance(expected, _End):
            if not (isinstance(step, _End) and isinstance(expected, _End) and step == expected):
                self._step = _End(error="its end or its result depends on a site's own rows; use only the totals")
        elif _question_digest(step, self._sum) != _question_digest(expected, self._sum):
            self._step = _End(error=f"the shapes or types in sum {self._sum} differ on a table without rows")


def recompute(analysis: Analysis, options: Mapping[str, Any], transcript: Transcript) -> bytes:
    """Return the result that follows from the totals, without any data. Raises OperatorError."""
    contribution = Run(analysis, EmptyRows(), options).contribute(transcript)
    result = exact_sums.extend_transcript(transcript, contribution.question, contribution.numbers, 1).result
    if result is None or not contribution.question.is_final:
        raise OperatorError("the totals end before the analysis does")
    return result


def begins_with(analysis: Analysis, options: Mapping[str, Any], transcript: Transcript) -> bool:
    """Return whether a transcript's first totals answer this analysis's first question."""
    question = Run(analysis, EmptyRows(), options).contribute(Transcript(transcript.study)).question
    return any(totals.question == question.digest for totals in transcript.sums[:1])


def run_locally(
    analysis: Analysis, options: Mapping[str, Any], sites: Mapping[str, Rows], study: Digest = _NO_STUDY
) -> tuple[Transcript, str]:
    """Run an analysis in this process, with the arithmetic of a cluster. Return its transcript, and its error if any.

    Raises like ``Run.contribute``.
    """
    runs, transcript = [Run(analysis, rows, options) for rows in sites.values()], Transcript(study)
    while True:
        contributions = [run.contribute(transcript) for run in runs]
        question = contributions[0].question
        if differing := [site for site, each in zip(sites, contributions, strict=True) if each.question != question]:
            errors = "".join(sorted({f": {each.question.error}" for each in contributions if each.question.error}))
            raise OperatorError(f"{next(iter(sites))} and {differing[0]} computed different sums or results{errors}")
        total = b""
        if question.size:
            ring = WideRing(exact_sums.word_widths(question))
            total = ring.add(to_words(each.numbers) for each in contributions).tobytes()
        transcript = exact_sums.extend_transcript(transcript, question, total, len(runs))
        if question.is_final:
            return transcript, question.error


def _to_arrays(yielded: object) -> list[NDArray[Any]]:
    if not isinstance(yielded, list | tuple):
        raise AnalysisError("it must yield a list of arrays, even of one: (total,) = yield [array]")
    arrays = [np.array(each) for each in yielded]
    if any(array.dtype.kind not in "biuf" for array in arrays):
        raise AnalysisError("it must yield arrays of integers or floats")
    return arrays


def _to_end(tables: object) -> _End:
    try:
        result = encode_tables(tables)
    except ValueError as error:
        return _End(error=f"its result is invalid: {error}")
    if len(result) > MAX_RESULT_BYTES:
        return _End(error=f"its result has {len(result):,} bytes, and the limit is {MAX_RESULT_BYTES:,}")
    failed = (f"{name}: {table.error}" for name, table in decode_tables(result).items() if table.error)
    return _End(result, "; ".join(failed))


def _encode_end(end: _End) -> Contribution:
    error = escape_unprintable(end.error)
    if len(error) > MAX_ERROR_LENGTH:
        error = error[: MAX_ERROR_LENGTH - 3] + "..."
    return exact_sums.encode_result(end.result, error)


def _is_float(array: NDArray[Any]) -> bool:
    return array.dtype.kind == "f"


def _question_digest(arrays: Sequence[NDArray[Any]], number: int) -> Digest:
    return compute_digest(json.dumps([number, *([_is_float(array), *array.shape] for array in arrays)]).encode())


def _flatten(arrays: Sequence[NDArray[Any]]) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    integers = [array.astype(np.int64).ravel() for array in arrays if not _is_float(array)]
    floats = [array.astype(np.float64).ravel() for array in arrays if _is_float(array)]
    return np.concatenate([np.empty(0, np.int64), *integers]), np.concatenate([np.empty(0), *floats])


def _answers(totals: Totals, question: Digest, arrays: Sequence[NDArray[Any]]) -> bool:
    integers, floats = _flatten(arrays)
    return (totals.question, len(totals.integers), len(totals.floats)) == (question, integers.nbytes, floats.nbytes)


def _split(totals: Totals, arrays: Sequence[NDArray[Any]]) -> list[NDArray[Any]]:
    """Return the totals as new arrays of the same shapes as ``arrays``."""
    rest = {False: np.frombuffer(totals.integers, "<i8"), True: np.frombuffer(totals.floats, "<f8")}
    answer = []
    for array in arrays:
        taken, rest[_is_float(array)] = np.split(rest[_is_float(array)], [array.size])
        answer.append(taken.reshape(array.shape).copy())
    return answer


def _require_range(arrays: Sequence[NDArray[Any]], number: int) -> None:
    for index, array in enumerate(arrays, 1):
        limit = float(exact_sums.MAX_FLOAT if _is_float(array) else exact_sums.MAX_INTEGER)
        if not (np.abs(array.astype(np.float64)) < limit).all():
            raise OperatorError(
                f"array {index} of sum {number} has a number that is NaN, infinite, or beyond {limit:.0e}; leave out "
                "missing values, and check this site's table for very large ones"
            )
