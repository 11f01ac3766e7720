"""The lineage records reason a site is missing from a sum. Only a slow site is recorded as late."""

import dataclasses

import pytest

from appliance.common.absence import Absence
from appliance.common.ids import Monotonic
from appliance.common.settings import Privacy
from appliance.exchange.secagg.aggregator import SecAggCollector
from appliance.protocol.messages import Participation, UpdateReady
from appliance.rounds.members import RoundParticipation
from tests.unit.rounds.entries import agenda, chair, model

NOW, DEADLINE = Monotonic(0.0), Monotonic(60.0)
QUICK = ("node0", "node1", "node2")


class Round:
    """Four sites, of which all but node3 have finished. ``sites``: the cohort of an earlier sum on the same model."""

    def __init__(self, sites: tuple[str, ...] | None = None) -> None:
        study = dataclasses.replace(agenda(model(0), privacy=Privacy("sum")), required_cohort=sites)
        leader = chair(4)
        self.electorate = leader.membership
        self.electorate.study = study.study
        self.electorate.set_live(self.electorate.members)
        self.attendance = RoundParticipation(study, NOW, DEADLINE)
        self.gathering = SecAggCollector(study, leader)
        for site in QUICK:
            self.attendance.record_status(site, UpdateReady(1, 1))

    def name_sites(self, now: Monotonic = NOW) -> None:
        self.gathering.poll(self.attendance, now)
        assert self.gathering.cohort is not None
        assert self.gathering.cohort.members == QUICK

    @property
    def missing(self) -> dict[str, Absence]:
        return self.gathering.missing_members(self.attendance)


def test_site_still_training_at_deadline_is_late() -> None:
    round_ = Round()
    round_.name_sites(DEADLINE)
    assert round_.missing == {"node3": "late"}


@pytest.mark.parametrize("reason", ["approval", "trainer", "hours"])
def test_site_that_becomes_available_during_masking_keeps_absence_reason(reason: Absence) -> None:
    round_ = Round()
    round_.attendance.record_status("node3", Participation(1, 1, absence=reason))
    round_.name_sites()
    round_.attendance.record_status("node3", Participation(1, 1))
    assert round_.missing == {"node3": reason}


def test_site_that_reconnects_during_masking_is_recorded_as_down() -> None:
    round_ = Round()
    round_.electorate.set_live(frozenset(QUICK))
    round_.name_sites()
    round_.electorate.set_live(round_.electorate.members)
    assert round_.missing == {"node3": "down"}


def test_site_outside_required_cohort_is_not_recorded_as_late() -> None:
    round_ = Round(sites=QUICK)
    round_.attendance.record_status("node3", UpdateReady(1, 1))
    round_.name_sites()
    assert round_.missing == {"node3": "repeated"}
