"""The lineage records reason a site is missing from a sum. Only a slow site is recorded as late."""

import dataclasses

import pytest

from appliance.common.absence_reasons import Absence
from appliance.common.ids import Monotonic
from appliance.federation.secagg.aggregator import SecAggCollector
from appliance.protocol.settings import Privacy
from tests.unit.federation.rounds.entries import leader_context, model, participation, round_plan, site_work

NOW, DEADLINE = Monotonic(0.0), Monotonic(60.0)
FAST_SITES = ("node0", "node1", "node2")


class Round:
    """Four sites, of which all but node3 have finished. ``sites``: the cohort of an earlier sum on the same model."""

    def __init__(self, sites: tuple[str, ...] | None = None) -> None:
        plan = dataclasses.replace(round_plan(model(0), privacy=Privacy("sum")), first_cohort=sites)
        leader = leader_context(4)
        self.membership = leader.membership
        self.membership.set_live(self.membership.members, NOW)
        self.participation = participation(plan, NOW)
        self.participation.deadline = DEADLINE
        self.collector = SecAggCollector(self.participation, leader, measure_vector=lambda _: 0)
        for site in FAST_SITES:
            self.report(site, state="finished")

    def report(self, site: str, **work: object) -> None:
        self.participation.record(site, site_work(self.participation.plan, **work), NOW)

    def select_cohort(self, now: Monotonic = NOW) -> None:
        self.membership.now = now
        self.collector.poll(self.participation, now)
        assert self.collector.cohort is not None
        assert self.collector.cohort.members == FAST_SITES

    @property
    def missing(self) -> dict[str, Absence]:
        return self.collector.missing_members(self.participation)


def test_site_still_training_at_deadline_is_late() -> None:
    round_ = Round()
    round_.select_cohort(DEADLINE)
    assert round_.missing == {"node3": "late"}


@pytest.mark.parametrize("reason", ["approval", "trainer", "hours"])
def test_site_that_becomes_available_during_masking_keeps_absence_reason(reason: Absence) -> None:
    round_ = Round()
    round_.report("node3", absence=reason)
    round_.select_cohort(DEADLINE)
    round_.report("node3")
    assert round_.missing == {"node3": reason}


def test_site_that_reconnects_during_masking_is_recorded_as_down() -> None:
    round_ = Round()
    round_.membership.set_live(frozenset(FAST_SITES), NOW)
    round_.select_cohort(DEADLINE)
    round_.membership.set_live(round_.membership.members, NOW)
    assert round_.missing == {"node3": "down"}


def test_site_outside_required_cohort_is_not_recorded_as_late() -> None:
    round_ = Round(sites=FAST_SITES)
    round_.report("node3", state="finished")
    round_.select_cohort(DEADLINE)
    assert round_.missing == {"node3": "repeated"}
