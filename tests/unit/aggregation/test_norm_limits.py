"""Norm limits leave similar updates alone, and the tolerated attackers can't raise them."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from appliance.aggregation.norm_limits import (
    BATCH_NORM_SLACK,
    PARAMETER_SLACK,
    allowed_norms,
    large_norms,
    limited_sites,
    mean_limits,
    round_up_norm,
    site_weights,
    with_min_limits,
)
from appliance.protocol.model_metadata import MAX_NORM, MAX_SAMPLES, Norms, SiteReport
from appliance.protocol.settings import Aggregation

LIMIT = Aggregation(norm_limit=True)
STEP = 2**0.25


def reports(*norms: float, rows: tuple[int, ...] = ()) -> dict[str, SiteReport]:
    pairs = zip(norms, rows or [100] * len(norms), strict=True)
    return {f"node{number}": SiteReport(size, norms=Norms(norm)) for number, (norm, size) in enumerate(pairs)}


@given(st.floats(1e-50, 1e50))
def test_norm_is_rounded_up_to_a_quarter_octave(norm: float) -> None:
    rounded = round_up_norm(norm)
    assert norm <= rounded <= norm * STEP * (1 + 1e-12)
    assert 4 * math.log2(rounded) == pytest.approx(round(4 * math.log2(rounded)), abs=1e-9)
    assert round_up_norm(rounded) == rounded


@pytest.mark.parametrize("norms", [(1, 1, 1), (0, 0, 0), (PARAMETER_SLACK, 1, 0.001, 0), (5,)])
def test_updates_within_the_slack_are_not_limited(norms: tuple[float, ...]) -> None:
    assert limited_sites(reports(*norms), LIMIT) == []


@pytest.mark.parametrize("attackers", [1, 2, 3])
def test_attackers_cannot_raise_the_limit(attackers: int) -> None:
    settings, claimed = Aggregation(attackers=attackers), reports(*[1e50] * attackers, 1, 0.5, 0.5, 0.25)
    assert limited_sites(claimed, settings) == [*claimed][:attackers]
    assert max(each.parameters for each in allowed_norms(claimed, settings).values()) == 1


@given(st.lists(st.tuples(st.floats(0, MAX_NORM / 2), st.integers(1, MAX_SAMPLES)), min_size=1, max_size=8))
def test_no_site_is_limited_without_attackers(sites):
    norms = [round_up_norm(norm) for norm, _ in sites]
    claimed = reports(*norms, rows=tuple(rows for _, rows in sites))
    assert limited_sites(claimed, Aggregation(attackers=0)) == []


@given(st.lists(st.tuples(st.floats(0, MAX_NORM / 2), st.integers(1, MAX_SAMPLES)), min_size=1, max_size=8))
def test_no_site_is_limited_unless_the_study_asks_for_it(sites):
    claimed = reports(*(round_up_norm(norm) for norm, _ in sites), rows=tuple(rows for _, rows in sites))
    committed = with_min_limits(claimed, [claimed], Aggregation())
    assert allowed_norms(committed, Aggregation()) == {site: report.norms for site, report in claimed.items()}


@pytest.mark.parametrize(
    ("norms", "rows", "named"),
    [
        ((8, 1, 1, 1), (), {"node0": 8}),
        ((8, 8, 1, 1, 1), (), {"node0": 8, "node1": 8}),
        ((4, 1, 1, 0.1), (), {}),
        ((8, 1, 1), (800, 100, 100), {}),
        ((0, 0, 0), (), {}),
    ],
)
@pytest.mark.parametrize("attackers", [0, 1])
def test_site_is_named_if_its_norm_is_far_above_the_median_for_its_size(norms, rows, named, attackers):
    settings = Aggregation(attackers=attackers)
    assert large_norms(with_min_limits(reports(*norms, rows=rows), [], settings), settings) == named


@pytest.mark.parametrize(("norm", "allowed"), [(16, 16), (32, 8), (128, 2), (256, 1), (1e50, 1)])
def test_allowed_norm_falls_from_the_limit_to_the_reference_as_the_excess_grows(norm: float, allowed: float) -> None:
    claimed = reports(norm, 1, 1, rows=(round(1600 / PARAMETER_SLACK), 100, 100))
    assert allowed_norms(claimed, LIMIT)["node0"] == Norms(allowed)


def test_attacker_that_reports_no_change_limits_no_similar_site() -> None:
    assert limited_sites(reports(0, 1, 1.5, rows=(MAX_SAMPLES, 100, 100)), LIMIT) == []


def test_limit_of_the_largest_site_grows_with_its_capped_weight() -> None:
    claimed = reports(8 * PARAMETER_SLACK, 1, 1, rows=(800, 100, 100))
    assert limited_sites(claimed, LIMIT) == []
    assert site_weights(claimed, Aggregation(most_samples=200)) == {"node0": 200, "node1": 100, "node2": 100}
    assert limited_sites(claimed, Aggregation(most_samples=200)) == ["node0"]


def limited_rounds(*rounds: tuple[float, float]) -> list[int]:
    """Return the rounds in which node0 is limited, given its norm and that of the other sites in each."""
    history = []
    for own, others in rounds:
        history.append(with_min_limits(reports(own, others, others), history[-3:], LIMIT))
    return [index for index, each in enumerate(history) if limited_sites(each, LIMIT)]


def test_site_whose_norm_stays_while_the_others_converge_is_not_limited() -> None:
    assert limited_rounds((1.6, 2.5), (1.9, 0.7), (2, 0.4), (2, 0.2), (1.8, 0.1)) == []


def test_retained_limit_falls_with_the_site_and_never_rises() -> None:
    assert limited_rounds((1, 1), (0.1, 0.1), (1, 0.1)) == [2]
    assert limited_rounds((2, 1), (2, 0.1), (4, 0.1)) == [2]


def test_retained_limit_can_be_encoded_whatever_the_sites_claim() -> None:
    claimed = reports(MAX_NORM, MAX_NORM, MAX_NORM)
    assert with_min_limits(claimed, [claimed], LIMIT)["node0"].min_limits == Norms(MAX_NORM)


def test_batch_norm_statistics_have_their_own_limit() -> None:
    claimed = {site: SiteReport(100, norms=Norms(1, norm)) for site, norm in (("a", 1e9), ("b", 1024), ("c", 1))}
    assert allowed_norms(claimed, LIMIT)["a"] == Norms(1, 1024)
    assert limited_sites(claimed | {"a": SiteReport(100, norms=Norms(1, 1024 * BATCH_NORM_SLACK))}, LIMIT) == []


def test_mean_is_bounded_by_the_weighted_mean_of_the_allowed_norms() -> None:
    assert mean_limits(reports(2, 1, 1, rows=(100, 100, 200)), LIMIT) == Norms(pytest.approx(1.25 * 1.01), 0)
