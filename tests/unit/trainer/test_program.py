"""A bundle's script as a real process: its descendants, its output and its modules."""

import contextlib
import signal
from pathlib import Path

import pytest

from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Machine, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.programs import program as program_module
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.site_settings import SiteSettings
from tests.end_to_end.process.waiting import until

STARTS_DAEMON = """\
import os, pathlib, signal
pathlib.Path(__file__).with_name("final.npy").write_text("model")
signal.signal(signal.SIGTERM, signal.SIG_IGN)
os.system("setsid sleep 60 & echo $! >pid.new; mv pid.new pid")
"""


@contextlib.contextmanager
def running(folder, files, script="train.py"):
    bundle = Bundle(files)
    study = Study("mine", task=TaskSettings("script", options={"script": script}, bundle=bundle.digest))
    with contextlib.closing(Program(study, bundle, SiteSettings(Data(), Machine()), folder / "scratch")) as program:
        program.start_training(folder, folder / "no-socket")
        yield program


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("", 0),
        ("os._exit(3)", 3),
        ("signal.raise_signal(signal.SIGKILL)", -signal.SIGKILL),
        ("signal.raise_signal(signal.SIGUSR1)", -signal.SIGUSR1),
        ("signal.pause()", None),
    ],
)
def test_program_leaves_its_output_and_no_process_however_it_ends(tmp_path, monkeypatch, ending, status):
    monkeypatch.setattr(program_module, "TERMINATION_TIMEOUT_S", 1.0)
    with running(tmp_path, {"train.py": STARTS_DAEMON + ending}) as program:
        until((tmp_path / "pid").exists, "the daemon starts")
        assert program.wait(0 if status is None else 30) == status

    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()
    assert (tmp_path / "final.npy").read_text() == "model"
    assert not [*(tmp_path / "scratch").iterdir()]


@pytest.mark.parametrize(
    ("helper", "named"),
    [("json.py", "json.py"), ("app/time.py", "app/time.py"), ("types/__init__.py", "types"), ("os/path.py", "os")],
)
def test_script_does_not_start_if_another_module_would_replace_its_helper(tmp_path, helper, named):
    files = {"app/train.py": "import json, time, types, os.path\nopen('ran', 'w')", helper: ""}
    with running(tmp_path, files, "app/train.py") as program:
        assert program.wait(30) == 1
        assert f" {named};" in program.failure().text
    assert not (tmp_path / "ran").exists()


def test_script_imports_its_helper_and_may_have_directories_that_are_no_packages(tmp_path):
    script = "import json, statistics\nassert statistics.IS_OURS"
    files = {"code/signal.py": script, "statistics.py": "IS_OURS = True", "json/convert.py": "", "__main__.py": ""}
    with running(tmp_path, files, "code/signal.py") as program:
        assert program.wait(30) == 0
