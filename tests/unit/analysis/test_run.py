"""The mechanism of analyses, without nodes: exact totals, replay, and what a faulty analysis leads to."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from appliance.aggregation.wide_ring import to_words
from appliance.analysis.interface import AnalysisError, together
from appliance.analysis.result import ResultTable, decode_tables
from appliance.analysis.run import Run, recompute, run_locally
from appliance.common.errors import OperatorError, RemoteError
from appliance.federation.secagg import analysis_sums
from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.masking import Masks
from appliance.protocol.transcript import MAX_SUMS, Contribution, Transcript
from tests.unit.analysis.run_helpers import SITES, Column

EMPTY = Transcript("sha256:" + "0" * 64)


def total(rows, _):
    x = rows.numbers("x")
    n, value = yield [len(x), x.sum()]
    return {"t": {"n": [n], "total": [value]}}


def columns(transcript):
    return decode_tables(transcript.result)["t"].columns


magnitudes = st.floats(1e-59, 1e75)


@given(st.lists(magnitudes | magnitudes.map(lambda x: -x) | st.just(0.0), min_size=1, max_size=6))
def test_total_is_the_exact_sum_rounded_once(values):
    transcript, _ = run_locally(total, {}, {str(n): Column(value) for n, value in enumerate(values)})
    assert columns(transcript) == {"n": [len(values)], "total": [math.fsum(values)]}


def unmasked_sum(*values):
    contributions = [Run(total, Column(value), {}).contribute(EMPTY) for value in values]
    question, seeds = contributions[0].question, [bytes([n]) * 32 for n in range(len(values))]
    ring = analysis_sums.vector_shape(question).header
    vectors = (analysis_sums.input_vector(each.encode(), question) for each in contributions)
    masked = ring.add(Masks([seed]).apply(vector, ring) for seed, vector in zip(seeds, vectors, strict=True))
    return question, Masks(subtracted=seeds).apply(masked, ring)


def test_unmasked_sum_does_not_show_the_signs_of_its_terms():
    assert unmasked_sum(-5.0, -1.0, 9.0)[1].tobytes() == unmasked_sum(1.0, 1.0, 1.0)[1].tobytes()


@pytest.mark.parametrize("word", [0, 3, -1], ids=["count", "integer", "float"])
def test_sum_that_no_contributions_give_is_invalid(word):
    question, words = unmasked_sum(1.0, 2.0, 3.0)
    assert Transcript.decode(analysis_sums.next_transcript(EMPTY.encode(), question, words, 3)).sums
    words[word] += 2**30
    with pytest.raises(InvalidSumError):
        analysis_sums.next_transcript(EMPTY.encode(), question, words, 3)


def test_member_cannot_change_the_result_in_the_final_sum():
    transcript = replace(run_locally(total, {}, SITES)[0], result=None)
    final = Run(total, SITES["a"], {}).contribute(transcript)
    words = analysis_sums.input_vector(final.encode(), final.question).copy()
    words[2] += 1
    with pytest.raises(InvalidSumError):
        analysis_sums.next_transcript(transcript.encode(), final.question, words, 1)


def test_together_needs_only_as_many_sums_as_its_longest_part():
    def twice(rows):
        first = yield from total(rows, {})
        return first["t"]["total"][0] + (yield from total(rows, {}))["t"]["total"][0]

    def both(rows, _):
        found = yield from together({"once": total(rows, {}), "twice": twice(rows)})
        return {"t": {"once": found["once"]["t"]["total"], "twice": [found["twice"]]}}

    transcript, error = run_locally(both, {}, SITES)
    assert (len(transcript.sums), error, columns(transcript)) == (2, "", {"once": [-0.5], "twice": [-1.0]})
    assert recompute(both, {}, transcript) == transcript.result
    with pytest.raises(OperatorError, match="end before"):
        recompute(both, {}, replace(transcript, sums=transcript.sums[:1]))
    with pytest.raises(OperatorError, match="another question"):
        recompute(total, {}, transcript)


def leaks_in_result(rows, _):
    yield [1]
    return {"t": {"x": rows.numbers("x")}}


def leaks_in_error(rows, _):
    yield [1]
    raise AnalysisError(f"{rows.numbers('x')}")


def leaks_in_shape(rows, _):
    yield [rows.numbers("x")]


def needs_rows(rows, _):
    yield [rows.numbers("x").max()]


def endless(*_):
    while True:
        yield [1]


def too_large(*_):
    yield [np.zeros(200_000)]


def yields_array(*_):
    yield np.zeros(3)


def returns(value):
    def analysis(*_):
        yield [1]
        return value

    return analysis


@pytest.mark.parametrize(
    ("analysis", "cause"),
    [
        (leaks_in_result, "own rows"),
        (leaks_in_error, "own rows"),
        (leaks_in_shape, "shapes"),
        (needs_rows, "without rows"),
        (endless, str(MAX_SUMS)),
        (too_large, "limit"),
        (yields_array, "list of arrays"),
        (lambda *_: {}, "generator"),
        (returns(None), "tables by name"),
        (returns({"t": {"a": 1.0}}), "list"),
        (returns({"t": {"a": [1], "b": []}}), "length"),
        (returns({"../t": {"a": [1]}}), "names"),
        (returns({"t": {"a": [math.inf]}}), "infinite"),
    ],
)
def test_faulty_analysis_fails_alike_at_every_site(analysis, cause):
    """Sites with different rows agree on the failure, so it holds nothing of theirs."""
    transcript, error = run_locally(analysis, {}, SITES)
    assert cause in error
    assert decode_tables(transcript.result) == {}


def test_failed_table_leaves_the_others():
    tables = {"t": {"a": np.array([1.5, np.nan])}, "u": ResultTable(error="separation\x1b")}
    transcript, error = run_locally(returns(tables), {}, SITES)
    assert (columns(transcript), error) == ({"a": [1.5, None]}, "u: separation\\x1b")


@pytest.mark.parametrize("value", [math.nan, math.inf, -1e80])
def test_number_out_of_range_is_an_error_at_the_site(value):
    with pytest.raises(OperatorError, match="array 2 of sum 1"):
        Run(total, Column(value), {}).contribute(EMPTY)


def test_contribution_must_match_its_question():
    contribution = Run(total, SITES["a"], {}).contribute(EMPTY)
    assert len(to_words(contribution.numbers)) == 18
    with pytest.raises(RemoteError):
        Contribution.decode(contribution.encode().replace(b"floats\x01", b"floats\x02"))
