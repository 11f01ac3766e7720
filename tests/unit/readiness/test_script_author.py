"""What ``check`` and ``simulate`` show the author of a script or a task."""

import os
import pty
import select
import subprocess
import termios

import pytest
from click.testing import CliRunner
from joblib import parallel_config

from appliance.cli.main import main
from appliance.demo.cluster import cli_command
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports
from tests.unit.cli.check.command_helpers import invoke

pytestmark = pytest.mark.slow

SCRIPT = """\
import numpy as np
from p2pfl_node import Site

for work in Site().work(initial={"w": np.ones(4, "float32"), "bn.running_mean": np.zeros(1, "float32")}):
    model = dict(work.weights)
    metrics = {"loss": float(model["w"] @ model["w"])}
    if work.epochs:
        %s
    work.submit(model, samples=150, metrics=metrics, validation_samples=50)
"""
TRAIN = 'model["w"] = model["w"] / 2'


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return create_cluster(tmp_path / "c", ClusterPlan(nodes=3, base_port=free_ports(23)))[0]


def draft(config, training):
    """Write a study whose script trains with this statement."""
    source = config.parents[2] / "source"
    source.mkdir()
    (source / "train.py").write_text(SCRIPT % training)
    study = source.with_name("mine.toml")
    result = invoke(config, "study", "new", "mine", "--bundle", source, "--task", "train.py")
    assert result.exit_code == 0, result.output
    return study


def test_check_and_simulate_show_the_output_and_the_warning_of_a_dropped_training_loss(config):
    study = draft(config, f'{TRAIN}; metrics["train_loss"] = 1.0; print("one epoch")')
    checked = invoke(config, "check", study)
    assert checked.exit_code == 0
    assert "one epoch" in checked.stderr.splitlines()
    assert "train loss" in checked.stderr
    assert "loss 4 before, 1 after" in checked.stdout
    assert "no weight" not in checked.stdout

    simulated = CliRunner().invoke(main, ["simulate", str(study), "--sites", "3", "--rounds", "1"])
    assert simulated.exit_code == 0, simulated.output
    lines = simulated.stderr.splitlines()
    assert len({line for line in lines if line.endswith(" | one epoch")}) == 3
    assert "train loss" in simulated.stderr
    assert "one epoch" not in checked.stdout + simulated.stdout


def test_check_warns_if_training_changes_only_statistics(config):
    result = invoke(config, "check", draft(config, 'model["bn.running_mean"] = model["bn.running_mean"] + 1'))
    assert (result.exit_code, "changed no weight" in result.stdout) == (0, True)


@pytest.mark.parametrize(("report", "warns"), [("None", True), ("work.progress(step / 20)", False)])
def test_check_warns_of_a_script_that_outlasts_the_deadline_without_advancing(config, report, warns):
    study = draft(config, f"import time; {TRAIN}; [(time.sleep(0.15), {report}) for step in range(20)]")
    study.write_text(study.read_text().replace("deadline_s = 600.0", "deadline_s = 2.0"))
    result = invoke(config, "check", study)
    assert (result.exit_code, "work.progress" in result.stdout) == (0, warns), result.output


def test_check_shows_the_traceback_once_and_says_that_a_debugger_needs_a_terminal(config):
    result = invoke(config, "check", draft(config, "breakpoint()"))
    assert (result.exit_code, result.stderr.count("Traceback")) == (1, 1)
    assert 'File "train.py"' in result.stderr
    assert "terminal" in result.stderr.splitlines()[-1]


@pytest.mark.parametrize("command", ["check", "simulate"])
def test_command_shows_a_tasks_traceback_once(config, tmp_path, command):
    module = f"fails_in_{command}"  # a process imports only one bundle's module of each name
    (tmp_path / "source").mkdir()
    (tmp_path / "source" / f"{module}.py").write_text("def make(data, options, cache):\n    return options['x']\n")
    invoke(config, "study", "new", "mine", "--bundle", "source", "--task", f"{module}:make")

    with parallel_config("threading"):
        result = invoke(config, command, "mine.toml")
    assert (result.exit_code, result.stderr.count("Traceback")) == (1, 1), result.output
    assert f'File "{module}.py", line 2' in result.stderr


@pytest.mark.ci_cases("continue")
@pytest.mark.parametrize(
    ("keys", "status"), [pytest.param(b"c\n", 0, id="continue"), pytest.param(b"\x03", 1, id="Ctrl-C")]
)
def test_breakpoint_works_under_check_on_a_terminal(config, keys, status):
    command = cli_command("check", draft(config, f"breakpoint(); {TRAIN}"), "--config", config)
    keyboard, terminal = pty.openpty()
    settings = termios.tcgetattr(terminal)
    screen = bytearray()

    def shows(text):
        while select.select([keyboard], [], [], 0)[0]:
            screen.extend(os.read(keyboard, 4096))
        return text in screen

    with subprocess.Popen(command, preexec_fn=lambda: os.login_tty(terminal)) as check:  # noqa: PLW1509
        try:
            until(lambda: shows(b"(Pdb) "), "the debugger waits", within_s=60)
            os.write(keyboard, b"p work.study_round + 4710\n")
            until(lambda: shows(b"4711"), "the debugger answers")
            os.write(keyboard, keys)
            assert check.wait(60) == status
        finally:
            check.kill()

    assert shows(b"can run the study") == (status == 0)
    assert termios.tcgetattr(terminal) == settings
    os.close(keyboard)
    os.close(terminal)
