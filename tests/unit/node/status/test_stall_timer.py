"""``StallTimer``: a model is overdue only for the time in which enough sites could have trained."""

from msgspec.structs import replace

from appliance.common.ids import Monotonic
from appliance.node.status.stall_detection import StallTimer, is_leader_stalled
from appliance.protocol.settings import Rounds
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import SiteView
from tests.end_to_end.browser.scenes import NODES, healthy, study

HOUR = 3600
ROUNDS = Rounds(interval_s=600.0, deadline_s=1200.0)
WORKING = healthy(studies=[replace(study(), needs=3)])


def outside_hours(count: int) -> Status:
    """Return the status of a cluster with ``count`` sites outside their training hours."""
    sites = {**WORKING.sites, **dict.fromkeys(NODES[:count], SiteView.missing("hours"))}
    return healthy(sites=sites, studies=WORKING.studies)


def overdue(*hours: Status) -> float:
    """Return the overdue seconds after observing each status for one hour."""
    timer, overdue_s = StallTimer(Monotonic(0.0)), 0.0
    for minute in range(60 * len(hours) + 1):
        overdue_s = timer.observe(hours[max(0, minute - 1) // 60], ROUNDS, Monotonic(60.0 * minute))
    return overdue_s


def test_overdue_time_excludes_round_deadline_and_interval() -> None:
    assert overdue(WORKING, WORKING, WORKING) == 3 * HOUR - 1800
    assert overdue(*[outside_hours(2)] * 3) == 3 * HOUR - 1800, "three sites are enough"


def test_time_outside_training_hours_is_not_counted() -> None:
    assert overdue(*[outside_hours(3)] * 60) == 0.0
    assert overdue(WORKING, *[outside_hours(3)] * 60, WORKING) == 2 * HOUR - 1800


def test_timer_resets_on_new_model_or_when_studies_finish() -> None:
    assert WORKING.model is not None
    newer = healthy(studies=WORKING.studies, model=replace(WORKING.model, version=64))
    assert overdue(WORKING, WORKING, newer) == HOUR - 60 - 1800
    assert overdue(WORKING, WORKING, healthy(studies=[study(state="finished")])) == 0.0


def test_first_study_of_cluster_can_be_overdue() -> None:
    assert overdue(*[healthy(studies=[], model=None, is_beginning=True)] * 3) == 3 * HOUR - 1800


def test_time_without_leader_is_not_counted() -> None:
    assert overdue(*[healthy(leader=None, studies=WORKING.studies)] * 3) == 0.0


def test_leader_is_stalled_if_no_round_completes_in_time() -> None:
    in_time, late = ROUNDS.deadline_s, ROUNDS.deadline_s + 1
    grace_s = ROUNDS.interval_s + 2 * ROUNDS.deadline_s
    led = replace(WORKING, leader_since_s=grace_s + 1)
    assert is_leader_stalled(led, ROUNDS, late)
    assert not is_leader_stalled(led, ROUNDS, in_time)
    assert not is_leader_stalled(replace(led, leader_since_s=grace_s), ROUNDS, late), "the leader is too new"
    assert not is_leader_stalled(replace(led, leader=None), ROUNDS, late)
    assert not is_leader_stalled(replace(led, leader="node0", aggregator="active"), ROUNDS, late), "this node leads"


def test_leader_is_not_stalled_if_too_few_sites_are_available() -> None:
    late = ROUNDS.deadline_s + 1
    assert is_leader_stalled(outside_hours(2), ROUNDS, late), "three sites are enough"
    assert not is_leader_stalled(outside_hours(3), ROUNDS, late)
