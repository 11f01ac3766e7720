"""Which entries of a lineage count towards a site's participation."""

from unittest import mock

import pytest

from appliance.common.absence_reasons import SITE_ABSENCE_TEXTS
from appliance.evidence import check
from appliance.node.status.site_participation import site_participation
from tests.unit.federation.studies.thinning_helpers import fed, reduce_limits


def approved(rounds):
    feed = fed(rounds, sites=4)
    state = feed.studies.by_name["s"]
    state.approvals = dict.fromkeys(feed.sites, True)
    return feed, state


def test_statistics_round_and_rollback_are_no_training_rounds():
    feed, state = approved(5)
    feed.commit("s", rolled_back_to=2, digest=state.lineage.get(2).digest, request=bytes(16))
    assert {each.text for each in site_participation(state, feed.sites).values()} == {"trained in 3 of 3 rounds"}


@pytest.mark.parametrize(("reason", "left_out"), [("late", "late"), ("hours", None), ("repeated", None)])
def test_only_unplanned_absence_leaves_a_site_out(reason, left_out):
    feed, state = approved(3)
    feed.commit("s", updates=3, absent={feed.sites[1]: reason})
    view = site_participation(state, feed.sites)[feed.sites[1]]
    assert (view.present, view.rounds, view.absences, view.left_out) == (1, 2, {reason: 1}, left_out)


@pytest.mark.parametrize(("rounds_between", "left_out"), [(0, "down"), (3, "down"), (4, None)])
def test_outage_leaves_a_site_out_if_it_recurs(rounds_between, left_out):
    feed, state = approved(3)
    site = feed.sites[1]
    feed.commit("s", updates=3, absent={site: "down"})
    assert site_participation(state, feed.sites)[site].left_out is None
    for _ in range(rounds_between):
        feed.commit("s")
    feed.commit("s", updates=3, absent={site: "down"})
    assert site_participation(state, feed.sites)[site].left_out == left_out


def test_thinned_lineage_names_the_first_counted_round(monkeypatch):
    reduce_limits(monkeypatch)
    feed, state = approved(200)
    view = site_participation(state, feed.sites)[feed.sites[0]]
    assert view.since_round > 1
    assert view.present == view.rounds == state.trained_rounds - view.since_round + 1


def test_replacement_is_not_credited_in_a_study_that_records_neither_members_nor_cohorts():
    feed, state = approved(4)
    state.cohorts.clear()
    state.approvals["new"] = True
    view = site_participation(state, [*feed.sites[1:], "new"])["new"]
    assert (view.present, view.unknown) == (0, 2)


def test_lineage_is_read_once_per_commit():
    feed, state = approved(5)
    first = site_participation(state, feed.sites)
    with mock.patch.object(type(state), "study_rounds", side_effect=AssertionError):
        assert site_participation(state, feed.sites) == first
    feed.commit("s")
    assert site_participation(state, feed.sites)[feed.sites[0]].rounds == 4


def test_standalone_verifier_has_the_same_reasons():
    assert {**check.ABSENCE_TEXTS, "restoring": mock.ANY} == SITE_ABSENCE_TEXTS
