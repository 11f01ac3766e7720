"""``study wait``, ``study start --wait`` and the progress bar, against a fake node."""

import asyncio
import fcntl
import os
import pty
import re
import signal
import struct
import subprocess
import termios
import threading

import numpy as np
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.cli.shared import progress
from appliance.cli.study import wait as study_wait
from appliance.common.errors import NodeGoneError, OperatorError
from appliance.demo.cluster import cli_command
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.status.data_warnings import (
    column_warnings,
    data_fault,
    find_suspect_studies,
    label_warning,
    share_warning,
)
from appliance.node.status.problem_views import report
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import NodeView
from appliance.study_setup.study_file import render_study
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports
from tests.unit.cli.study.wait_helpers import BEST, READY, ScriptedApi, _with
from tests.unit.node.api.entries import LOANS, details, with_state
from tests.unit.node.api.fake import FakeNode, served

TRAINING = with_state(details().view, text="is training: round 7 of 30", trained_rounds=6, max_rounds=30, left_s=300.0)
FINISHED = with_state(TRAINING, state="finished", text="finished: it has trained 30 rounds", best=BEST, left_s=None)
QUEUED = with_state(
    TRAINING, state="waiting", text="is waiting for a", behind=["a"], command="p2pfl-node study pause a"
)
PAUSED = with_state(TRAINING, state="paused", text="paused: by node1", command="p2pfl-node study resume loans")
SELF_PAUSED = replace(PAUSED, problems=[ProblemView("study-paused", "It failed.", "Fix it.", PAUSED.command)])
GONE = NodeGoneError("the node does not respond")


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch):
    monkeypatch.setattr(study_wait, "POLL_INTERVAL_S", 0.0)


@pytest.fixture
def config(tmp_path):
    return create_cluster(tmp_path / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))[0]


def test_follow_survives_queue_pause_and_restart_and_names_each_wait_once(capsys, monkeypatch):
    monkeypatch.setattr(progress, "LINE_INTERVAL_S", 0.0)
    replaying = replace(READY, leader_since_s=0.0), _with(SELF_PAUSED, leader_since_s=0.0)
    waits = _with(QUEUED), _with(QUEUED), _with(PAUSED), _with(TRAINING), GONE, GONE, *replaying
    study_wait.follow_study(ScriptedApi(*waits, _with(FINISHED)), "loans")
    out, err = capsys.readouterr()
    assert re.match(r"loans finished.*\nbest model: version 9\n(.*\n)+AUROC +0.960\n", out)
    assert err.count(QUEUED.command) == err.count("does not respond") == 1
    assert PAUSED.command in err
    assert "round 7 of 30, about 5 min left" in err
    assert "\x1b" not in err


@pytest.mark.parametrize(("task", "words"), [("tabular", ["internal", "Rows"]), ("script", ["validation", "Samples"])])
def test_result_speaks_of_rows_only_for_a_table(capsys, monkeypatch, task, words):
    study = replace(LOANS, task=replace(LOANS.task, name=task))
    monkeypatch.setattr(ScriptedApi, "study", lambda *_, **__: details(study))
    study_wait.follow_study(ScriptedApi(_with(FINISHED)), "loans")
    assert re.findall("internal|validation|Rows|Samples", capsys.readouterr().out) == words


@pytest.mark.parametrize("views", [(TRAINING, FINISHED), (FINISHED,)])
@pytest.mark.parametrize(("finder", "times"), [("loans", 1), ("loans-private", 0)])
def test_follow_prints_only_the_data_warnings_of_its_study(capsys, views, finder, times):
    study = replace(LOANS, name=finder)
    private = replace(study, privacy=replace(study.privacy, epsilon=1.0))
    [no_statistics] = column_warnings(private, None, np.zeros((3, 1)), is_included=True)

    for warning in (no_statistics, label_warning(study, [0]), share_warning(study, ["sex differs"])):
        fault = data_fault([warning])
        problem = report(fault.problem, node="node0", **fault.facts)
        statuses = [
            _with(view, problems=[problem], suspect_data_studies=find_suspect_studies([fault])) for view in views
        ]
        study_wait.follow_study(ScriptedApi(*statuses), "loans")
        assert capsys.readouterr().err.count(problem.command) == times


def test_follow_counts_down_a_grace_period_and_announces_it_once(capsys, monkeypatch):
    monkeypatch.setattr(progress, "LINE_INTERVAL_S", 0.0)
    waits = [_with(replace(TRAINING, grace_left_s={"node2": left_s})) for left_s in (99.5, 0.2)]
    study_wait.follow_study(ScriptedApi(*waits, _with(FINISHED)), "loans")
    lines = [line for line in capsys.readouterr().err.splitlines() if "node2" in line]
    assert [re.search(r"(\d+) s left", line)[1] for line in lines] == ["100", "100", "1"]


@pytest.mark.parametrize(
    ("status", "remedy"),
    [
        (_with(SELF_PAUSED), PAUSED.command),
        (_with(replace(PAUSED, is_preempted=True)), PAUSED.command),
        (READY, "deleted"),
        (_with(TRAINING, is_member=False), "another node"),
        (GONE, "study wait loans"),
    ],
)
def test_follow_fails_if_the_study_can_not_finish(status, remedy, monkeypatch):
    monkeypatch.setattr(study_wait, "RESTART_TIMEOUT_S", 0.0)
    with pytest.raises(OperatorError, match=remedy):
        study_wait.follow_study(ScriptedApi(_with(TRAINING), status), "loans")


NOT_READY = (
    GONE,
    replace(READY, leader=None),
    replace(READY, nodes={"node0": NodeView(lacks="trainer")}),
    replace(READY, is_beginning=True),
)


def test_start_waits_for_node_leader_trainer_and_first_study(capsys):
    api, remaining = ScriptedApi(*NOT_READY, READY, READY), []
    study_wait.start_when_ready(api, LOANS, lambda: remaining.append(len(api.statuses)))
    assert remaining == [1]
    assert len(capsys.readouterr().err.splitlines()) == len(NOT_READY)


@pytest.mark.parametrize("status", NOT_READY)
def test_start_gives_up_on_a_node_that_does_not_become_ready(status, monkeypatch):
    monkeypatch.setattr(study_wait, "READY_TIMEOUT_S", 0.0)
    with pytest.raises(OperatorError, match="gave up"):
        study_wait.start_when_ready(ScriptedApi(status), LOANS, pytest.fail)


@pytest.mark.parametrize(("after_restart", "attempts"), [(READY, 2), (_with(TRAINING), 1)])
def test_start_is_repeated_after_a_restart_only_if_it_had_no_effect(after_restart, attempts):
    calls = []

    def start():
        calls.append(None)
        if len(calls) == 1:
            raise GONE

    study_wait.start_when_ready(ScriptedApi(READY, GONE, after_restart), LOANS, start)
    assert len(calls) == attempts


def test_request_that_no_trainer_answers_is_explained_and_given_up(monkeypatch, capsys):
    monkeypatch.setattr(study_wait, "READY_TIMEOUT_S", 0.0)
    monkeypatch.setattr(study_wait, "TRAINER_POLL_INTERVAL_S", 0.0)
    answered = threading.Event()
    try:
        with pytest.raises(OperatorError, match="p2pfl-node trainer"):
            study_wait.run_on_trainer(ScriptedApi(READY, NOT_READY[2]), answered.wait, gives_up=True)
    finally:
        answered.set()
    assert "trainer" in capsys.readouterr().err


def test_request_says_once_that_the_program_hangs(monkeypatch, capsys):
    monkeypatch.setattr(study_wait, "TRAINER_POLL_INTERVAL_S", 0.0)
    hung = replace(READY, problems=[ProblemView("fault-hang", "It hung.", "", node=READY.node)])
    api = ScriptedApi(hung, GONE, hung, READY)
    study_wait.run_on_trainer(api, lambda: until(lambda: len(api.statuses) == 1, "the polls"), gives_up=False)
    assert capsys.readouterr().err.count("It hung.") == 1


async def test_start_with_wait_reports_a_rejection_at_once(config, tmp_path):
    fake, file = FakeNode(), tmp_path / "loans.toml"
    file.write_text(render_study(replace(LOANS, privacy=replace(LOANS.privacy, trusted_sites=True))))
    fake.state, fake.refusal = READY, "the task has no such option"
    async with served(fake, config.parent / "state"):
        arguments = ["study", "start", str(file), "--wait", "--config", str(config)]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    assert (result.exit_code, result.stdout) == (1, "")
    assert fake.refusal in result.stderr


def _interrupt_on_terminal(config, expected):
    """Run ``study wait`` with a terminal as standard error, and press Ctrl-C once it shows ``expected``."""
    master, terminal = pty.openpty()
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    with subprocess.Popen(
        cli_command("study", "wait", "loans"),
        stdin=terminal,
        stdout=subprocess.PIPE,
        stderr=terminal,
        env={**os.environ, "TERM": "xterm", "COLUMNS": "80", "PYTHONUTF8": "1", "P2PFL_CONFIG": str(config)},
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509 - a background job ignores it
    ) as process:
        os.close(terminal)
        shown, is_interrupted = b"", False
        try:
            while chunk := os.read(master, 4096):
                shown += chunk
                if expected in shown and not is_interrupted:
                    process.send_signal(signal.SIGINT)
                    is_interrupted = True
        except OSError:  # the terminal was closed
            pass
        finally:
            os.close(master)
        return shown.decode(), process.communicate()[0], process.returncode


@pytest.mark.slow
async def test_terminal_shows_a_bar_and_ctrl_c_leaves_the_study_running(config):
    fake = FakeNode()
    fake.state, fake.details = _with(TRAINING), [details()]
    async with served(fake, config.parent / "state"):
        shown, stdout, status = await asyncio.to_thread(_interrupt_on_terminal, config, b"about 5 min left")
    lines = re.split(r"[\r\n]+", re.sub(r"\x1b\[[\d;?]*[a-zA-Z]", "", shown))
    assert any("━" in line and "round 7 of 30" in line for line in lines)
    assert max(map(len, lines)) <= 80
    assert "p2pfl-node study wait loans" in shown
    assert shown.rindex("\x1b[?25h") > shown.rindex("\x1b[?25l"), "the cursor is visible again"
    assert (status, stdout, fake.requests) == (130, b"", [])


@pytest.mark.parametrize("view", [TRAINING, FINISHED])
def test_unknown_class_at_another_site_ends_the_wait(view):
    status = _with(view, nodes={"node3": NodeView(data_problems={"loans": "unknown-class"})})
    with pytest.raises(OperatorError, match=r"node3.*--class"):
        study_wait.follow_study(ScriptedApi(status, _with(FINISHED)), "loans")
