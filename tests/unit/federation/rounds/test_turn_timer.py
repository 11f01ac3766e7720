"""The length of a turn."""

import math

import pytest

from appliance.federation.rounds.turn_timer import TURN_TO_SWITCH_RATIO, TurnTimer
from tests.unit.federation.rounds.entries import model, round_plan

DUE = -math.inf


class Commits:
    def __init__(self):
        self.timer = TurnTimer()
        self.now = 0.0

    def train(self, study, *durations_s, absent=None):
        for duration_s in durations_s:
            self.now += duration_s
            entry = model(2, study=study, duration_s=duration_s, absent=absent or {})
            self.timer.on_committed(entry, round_plan(model(1)), self.now)

    def turn_s(self, study, first_s, later_s, absent=None):
        began_at = self.now
        self.train(study, first_s, absent=absent)
        while not self.timer.is_over(self.now, DUE):
            self.train(study, later_s)
        return self.now - began_at


@pytest.mark.parametrize(("load_s", "round_s"), [(0.5, 1.0), (100.0, 1.0), (10.0, 300.0)])
def test_turn_is_long_enough_for_its_switch_and_no_longer(load_s, round_s):
    turn_s = Commits().turn_s("a", load_s + round_s, round_s)
    assert 10 * load_s <= turn_s <= max(TURN_TO_SWITCH_RATIO * load_s + round_s, load_s + 2 * round_s)


def test_outage_in_the_first_round_is_no_switching_time():
    commits = Commits()
    assert commits.turn_s("a", 43, 3, absent={"node1": "down"}) == 46

    commits.turn_s("b", 3, 3)
    commits.turn_s("a", 3, 3)
    commits.turn_s("b", 3, 3)
    assert commits.turn_s("a", 43, 3) == 46, "the site has returned within its grace period"


@pytest.mark.parametrize(("round_s", "interval_s", "is_over"), [(10, 400, True), (600, 3600, True), (10, 30, False)])
def test_idle_study_yields_at_once_if_its_interval_covers_the_switch(round_s, interval_s, is_over):
    commits = Commits()
    commits.train("a", round_s)
    assert commits.timer.is_over(commits.now, due_at=interval_s) == is_over
