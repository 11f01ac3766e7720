"""A study whose code fails in a late round at every site, as ``status`` and ``study wait`` show it."""

import pytest
from msgspec.structs import replace
from rich.console import Console

from appliance.cli.status import _render_problems
from appliance.cli.study import code_failures
from appliance.cli.study import wait as study_wait
from appliance.cli.study.code_failures import CodeFailureTimer
from appliance.common.errors import OperatorError
from appliance.node.status.diagnostics import FirstSeenTracker, diagnose
from appliance.node.status.log_events import ProblemLogger
from appliance.node.status.study_views import _with_data_problems
from appliance.sdk.views.studies import SiteView
from appliance.trainer.programs.failures import failure_kind
from appliance.trainer.programs.program import exit_failure
from tests.end_to_end.browser.scenes import NODES, error_fault, healthy
from tests.unit.cli.study.wait_helpers import ScriptedApi

MESSAGE = "KeyError: 2 (train.py, line 11); the traceback is in /state/program-output.log"


def failing(nodes=NODES, exception="KeyError in train.py, line 11", own_kind="code", kind="other"):
    status = healthy()
    view = replace(status.studies[0], left_s=28.0)
    sites = {**view.sites, **dict.fromkeys(nodes, SiteView.missing("task"))}
    failures = {view.name: exception} if exception else {}
    views = dict(status.nodes)
    for node in nodes:
        views[node] = replace(views[node], data_problems={view.name: kind}, code_failures=failures)

    view = _with_data_problems(replace(view, sites=sites), views)
    status = replace(status, sites=sites, nodes=views, studies=[view], fault_areas=["training"])
    status = replace(status, failed_attempts={view.name: 2}, failure_kinds={view.name: own_kind})
    return diagnose(status, [error_fault("training", MESSAGE)])


def observe(*periods):
    """Show a timer each status for its number of seconds."""
    timer = CodeFailureTimer()
    statuses = [status for status, seconds in periods for _ in range(int(seconds))]
    for now, status in enumerate(statuses):
        timer.require_working_code(status, status.studies[0], now)


def test_status_lists_each_sites_failure_once_and_promises_no_end():
    status = failing()
    assert sorted(problem.node for problem in status.distinct_problems if problem.node) == sorted(NODES)
    assert [problem.kind for problem in status.distinct_problems if problem.node == status.node] == ["fault-training"]
    assert status.studies[0].left_s is None
    assert failing(NODES[:1]).studies[0].left_s == 28.0


def test_programs_find_failing_code_by_each_released_kind():
    status = failing()
    found = {(problem.kind, problem.node) for problem in status.problems}
    for node in NODES:
        assert ("code-failed", node) in found
        assert ("fault-training" if node == status.node else "site-task", node) in found


def test_people_see_no_duplicate_problem(capsys):
    status = FirstSeenTracker().add_durations(failing(), 0.0)
    status = replace(status, problems=[replace(problem, since_s=60.0) for problem in status.problems])
    duplicates = [problem for problem in status.problems if problem.is_duplicate]
    assert len(duplicates) == len(NODES)

    Console(width=1000).print(*_render_problems(status))
    printed = capsys.readouterr().out
    logged = [line.text for line in ProblemLogger().lines(status)]
    notices = dict(study_wait._notices(status, status.studies[0]))
    for problem in status.problems:
        assert (problem.what in printed) is not problem.is_duplicate
    for problem in duplicates:
        assert problem.what not in logged
        assert problem.key not in notices
    assert status.must_be_zero["other problems"] == len(NODES)


def test_hung_disk_keeps_the_kinds_that_it_explains_as_duplicates():
    status = healthy()
    sites = {**status.sites, status.node: SiteView.missing("trainer")}
    status = diagnose(replace(status, leader=None, leader_since_s=60.0, sites=sites, fault_areas=["disk"]))
    assert {problem.kind for problem in status.problems} == {"no-leader", "site-trainer"}
    assert not status.distinct_problems


def test_wait_ends_with_the_place_of_the_traceback(monkeypatch):
    monkeypatch.setattr(study_wait, "POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr(code_failures, "REPEATED_AFTER_S", 0.0)
    status = failing()
    with pytest.raises(OperatorError, match=r"/state/program-output\.log"):
        study_wait.follow_study(ScriptedApi(status, status, replace(status, is_member=False)), status.studies[0].name)


@pytest.mark.parametrize(
    "status",
    [
        failing(),
        failing(exception="", own_kind=failure_kind(KeyError(2))),
        *(failing(exception="", own_kind=exit_failure(status).kind) for status in (1, -11)),
    ],
    ids=["bundle", "installed code", "exit", "segmentation fault"],
)
def test_timer_gives_up_only_after_a_retry_however_long_it_trains(status):
    failure_and_retry = replace(status, failed_attempts={status.studies[0].name: 1}), 100
    observe(failure_and_retry)
    with pytest.raises(OperatorError):
        observe(failure_and_retry, (status, 1))


@pytest.mark.parametrize(
    "changes",
    [
        {"nodes": NODES[:-1]},
        {"exception": "FileNotFoundError in train.py, line 3"},
        {
            "exception": "RuntimeError in train.py, line 3",
            "own_kind": failure_kind(RuntimeError("No CUDA GPUs are available")),
        },
        {"exception": "", "own_kind": "other"},
        {"exception": "", "own_kind": exit_failure(-9).kind},
        {
            "exception": "ValueError in train.py, line 3",
            "own_kind": failure_kind(ValueError("... but got num_samples=0")),
        },
        {"kind": "missing-column"},
    ],
)
def test_timer_keeps_waiting_for_data_devices_and_a_site_that_works(changes):
    observe((failing(**changes), 100))


def spent(nodes):
    status = healthy()
    sites = {**status.sites, **dict.fromkeys(nodes, SiteView.missing("privacy"))}
    view = replace(status.studies[0], sites=sites)
    status = replace(status, sites=sites, studies=[view], fault_areas=["training"])
    return diagnose(status, [error_fault("training", "the budget is spent")])


def test_site_whose_spent_budget_blocks_the_study_is_told_how_to_end_the_wait():
    status = spent(NODES)
    commands = [problem.command for problem in status.distinct_problems if problem.node == status.node]
    assert f"p2pfl-node study stop {status.studies[0].name}" in commands


def test_command_for_a_peer_lacks_this_nodes_configuration(monkeypatch, capsys):
    monkeypatch.setattr("appliance.cli.shared.options.config_argument", lambda: " --config own.toml")
    status = spent(NODES)
    Console(width=1000).print(*_render_problems(status))

    lines = [line for line in capsys.readouterr().out.splitlines() if "study stop" in line]
    assert len(lines) == len(NODES)
    for line in lines:
        assert ("own.toml" in line) == (f"On {status.node}:" in line)
