"""The studies that can run, and what a member's false or outdated report can do to their rounds."""

import dataclasses

from msgspec.structs import replace

from appliance.federation.studies.runnable import is_runnable, sites_needed
from appliance.protocol.model_metadata import SiteReport
from appliance.protocol.operator_requests import SetApproval
from appliance.protocol.settings import Aggregation, Privacy, Rounds
from appliance.protocol.site_work import LeaderState, SiteWork, StudyWork
from tests.unit.federation.rounds.cores import START, at
from tests.unit.federation.rounds.entries import Log, site_work
from tests.unit.federation.rounds.side_by_side import ROUNDS, Follower

MEMBERS = ("node0", "node1", "node2")


def test_study_can_run_only_with_enough_approvals() -> None:
    log = Log()
    log.start("a")

    def can_run_after(site: str, *, approves: bool) -> bool:
        log.submit(site, SetApproval("a", log.studies.by_name["a"].digest, approves=approves))
        return is_runnable(log.studies, log.studies.by_name["a"], MEMBERS)

    assert not can_run_after("node9", approves=True), "node9 is not a member"
    assert can_run_after("node2", approves=True)
    assert not can_run_after("node0", approves=False)


def test_required_approvals_follow_quorum_and_strategy() -> None:
    log = Log()
    log.start("a")
    log.start("b", rounds=Rounds(quorum=3))
    log.start("c", aggregation=Aggregation("median"))
    assert [sites_needed(state, MEMBERS) for state in log.studies.by_name.values()] == [2, 3, 3]


def test_report_of_a_non_member_is_ignored() -> None:
    follower = Follower("a")
    follower.receive("node9", "a", state="finished", ends_wait=True)
    assert not follower.round("a").finished
    assert follower.round("a").ended_by is None
    assert not follower.core.board.reports


def test_report_on_an_earlier_round_does_not_count_for_the_next() -> None:
    follower = Follower("a")
    earlier = site_work(follower.core.plan_for("a"), state="finished", ends_wait=True)
    follower.core.on_site_work("node2", earlier, START)
    follower.commit_round("a")
    assert not follower.round("a").finished

    follower.core.on_site_work("node2", replace(earlier, next_round=1000), START)
    assert not follower.round("a").finished
    assert follower.round("a").ended_by is None


def test_report_from_ahead_of_this_nodes_log_counts_once_the_log_has_caught_up() -> None:
    follower = Follower("a")
    follower.core.on_site_work("node2", SiteWork(next_round=2, studies={"a": StudyWork(1, "finished")}), START)
    assert not follower.round("a").finished
    follower.commit_round("a")
    assert follower.round("a").finished == {"node2"}


def test_report_on_an_unknown_study_changes_no_round() -> None:
    follower = Follower("a")
    report = SiteWork(next_round=1, studies={"x": StudyWork(0, "finished")}, training="x", analysis="y")
    follower.core.on_site_work("node2", report, START)
    follower.wait(1)
    assert list(follower.core.board.rounds) == ["a"]
    assert not follower.round("a").finished


def test_update_with_a_site_report_that_the_study_does_not_share_is_not_finished() -> None:
    follower = Follower("a")
    follower.receive("node2", "a", state="finished", report=SiteReport(100))
    assert not follower.round("a").finished
    assert not follower.round("a").reports


def test_site_outside_a_study_is_not_counted_in_it() -> None:
    follower = Follower("a")
    round_ = follower.round("a")
    study = replace(round_.plan.study, privacy=Privacy("sealed", trusted_sites=True, sites=("node0", "node1")))
    round_.plan = dataclasses.replace(round_.plan, study=study)
    follower.receive("node2", "a", state="finished")
    assert not round_.finished


def test_leader_cannot_delay_a_round_beyond_its_interval() -> None:
    follower = Follower("a", rounds=replace(ROUNDS, interval_s=10.0))
    state = LeaderState(term=1, applied_index=0, begins_in_s={"a": 1e9})
    for second in range(11):
        assert follower.training is None
        follower.core.on_site_work("node1", SiteWork(next_round=1, leader=state), at(second))
    assert follower.training == "a"
