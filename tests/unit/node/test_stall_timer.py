"""A new model is overdue only for as long as the sites could have made it."""

from msgspec.structs import replace

from appliance.common.absence import ABSENCE_TEXTS
from appliance.common.ids import Monotonic
from appliance.common.settings import Rounds
from appliance.node.monitoring.stall_detection import StallTimer, is_leader_stalled
from appliance.operator.views import SiteView, Status
from tests.browser.scenes import NODES, healthy, study

HOUR = 3600
ROUNDS = Rounds(interval_s=600.0, deadline_s=1200.0)
WORKING = healthy(studies=[replace(study(), needs=3)])


def resting(count: int) -> Status:
    """Return a cluster in which so many sites are outside their hours."""
    sites = {**WORKING.sites, **dict.fromkeys(NODES[:count], SiteView("missing", ABSENCE_TEXTS["hours"]))}
    return healthy(sites=sites, studies=WORKING.studies)


def overdue(*hours: Status) -> float:
    """Return what is said after so many hours, of which each was as the status says."""
    watch, found = StallTimer(Monotonic(0.0)), 0.0
    for minute in range(60 * len(hours) + 1):
        found = watch.observe(hours[max(0, minute - 1) // 60], ROUNDS, Monotonic(60.0 * minute))
    return found


def test_it_counts_what_is_beyond_a_round_and_its_pause() -> None:
    assert overdue(WORKING, WORKING, WORKING) == 3 * HOUR - 1800
    assert overdue(*[resting(2)] * 3) == 3 * HOUR - 1800, "three sites are enough"


def test_nights_and_days_off_do_not_count() -> None:
    assert overdue(*[resting(3)] * 60) == 0.0
    assert overdue(WORKING, *[resting(3)] * 60, WORKING) == 2 * HOUR - 1800


def test_a_new_model_and_the_end_of_all_studies_begin_anew() -> None:
    assert WORKING.model is not None
    newer = healthy(studies=WORKING.studies, model=replace(WORKING.model, version=64))
    assert overdue(WORKING, WORKING, newer) == HOUR - 60 - 1800
    assert overdue(WORKING, WORKING, healthy(studies=[study(state="finished")])) == 0.0


def test_the_first_study_of_a_cluster_may_be_overdue() -> None:
    assert overdue(*[healthy(studies=[], model=None, is_beginning=True)] * 3) == 3 * HOUR - 1800


def test_without_a_leader_another_alarm_rings() -> None:
    assert overdue(*[healthy(leader=None, studies=WORKING.studies)] * 3) == 0.0


def test_a_leader_under_which_no_round_ends_is_forsaken() -> None:
    in_time, late = ROUNDS.deadline_s, ROUNDS.deadline_s + 1
    long = ROUNDS.interval_s + 2 * ROUNDS.deadline_s
    led = replace(WORKING, leader_since_s=long + 1)
    assert is_leader_stalled(led, ROUNDS, late)
    assert not is_leader_stalled(led, ROUNDS, in_time)
    assert not is_leader_stalled(replace(led, leader_since_s=long), ROUNDS, late), "it has had no time yet"
    assert not is_leader_stalled(replace(led, leader=None), ROUNDS, late)
    assert not is_leader_stalled(replace(led, leader="node0", aggregator="active"), ROUNDS, late), "it leads itself"


def test_a_leader_that_lacks_sites_is_not_forsaken() -> None:
    late = ROUNDS.deadline_s + 1
    assert is_leader_stalled(resting(2), ROUNDS, late), "three sites are enough"
    assert not is_leader_stalled(resting(3), ROUNDS, late)
