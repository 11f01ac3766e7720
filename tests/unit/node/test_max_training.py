"""What ``rounds.max_training_s`` changes outside the rounds. ``test_slow_sites.py`` has the rounds."""

import asyncio
import tomllib

import pytest

from appliance.drafting.study_text import Target, render_script
from appliance.node.api.work_queue import WorkQueue
from appliance.protocol.settings import Rounds, TaskSettings
from appliance.protocol.study import Study
from appliance.readiness.run_warnings import slow_round_warning
from appliance.site.work_orders import Assignment, WorkOrder

PATIENT = Rounds(max_training_s=43200.0)


def test_key_is_drafted():
    text = render_script("slow", "", Target(data="scans", members=3))
    rounds = tomllib.loads(text)["rounds"]
    assert (rounds["deadline_s"], rounds.get("max_training_s")) == (600.0, 43200.0)


@pytest.mark.parametrize(
    ("rounds", "round_s", "warns"),
    [(Rounds(), 500, False), (Rounds(), 900, True), (PATIENT, 900, False), (PATIENT, 50_000, True)],
)
def test_check_warns_of_a_round_that_outlasts_the_wait(rounds, round_s, warns):
    assert bool(slow_round_warning(rounds, round_s, 1.0)) == warns


@pytest.mark.parametrize(("rounds", "needs_key"), [(Rounds(), True), (PATIENT, False)])
def test_check_asks_a_program_that_does_not_advance_for_progress_reports(rounds, needs_key):
    warning = slow_round_warning(rounds, 900, 900)
    assert "work.progress" in warning
    assert ("max_training_s" in warning) == needs_key


@pytest.mark.parametrize(("task", "advances"), [("tabular", True), ("script", False)])
def test_report_without_a_fraction_advances_a_task_but_no_script(task, advances):
    async def scenario():
        queue = WorkQueue(lambda: 0.0, None)
        assignment = Assignment(WorkOrder("judge", 1, None, Study("slow", task=TaskSettings(task))))
        assignment.is_with_trainer = True
        queue._enqueue(assignment)
        queue.on_progress(assignment.order.number, 0.0, "")
        assert bool(assignment.advances) == advances

    asyncio.run(scenario())


def test_preparation_gets_as_long_as_a_round_and_at_least_nine_minutes():
    assert Rounds(deadline_s=10.0).preparation_limit_s == 540
    assert PATIENT.preparation_limit_s == 43800
