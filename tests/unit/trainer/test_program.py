"""A bundle's script as a real process: its descendants, its output and its modules."""

import contextlib
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Machine, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.programs import output_log
from appliance.trainer.programs import program as program_module
from appliance.trainer.programs.echo import RawEcho
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.site_settings import SiteSettings
from tests.end_to_end.process.waiting import until

STARTS_DAEMON = """\
import os, pathlib, signal
pathlib.Path(__file__).with_name("final.npy").write_text("model")
signal.signal(signal.SIGTERM, signal.SIG_IGN)
os.system("setsid sleep 60 & echo $! >pid.new; mv pid.new pid")
"""

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def running(folder, files, script="train.py", **options):
    bundle = Bundle(files)
    study = Study("mine", task=TaskSettings("script", options={"script": script, **options}, bundle=bundle.digest))
    with contextlib.closing(Program(study, bundle, SiteSettings(Data(), Machine()), folder / "scratch")) as program:
        program.start_training(folder, folder / "no-socket", RawEcho())
        yield program


def logged(folder):
    log = folder / output_log.LOG_FILE
    return log.read_text().rstrip() if log.exists() else ""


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


IMPORTS_TORCHVISION = """\
import multiprocessing, sys
assert "torch" not in sys.modules
import torchvision

if __name__ == "__main__":
    worker = multiprocessing.get_context("spawn").Process()
    worker.start()
    worker.join()
    sys.exit(worker.exitcode)
"""
FAKE_LIBRARIES = {
    "torch.py": "import types\ndefined = {}\nlibrary = types.SimpleNamespace(define=defined.setdefault)",
    "torchvision.py": "import torch\nif not torch.defined: raise RuntimeError('torchvision::nms does not exist')",
}


def test_script_and_its_workers_import_torchvision_without_declaring_its_operators(tmp_path):
    with running(tmp_path, {"train.py": IMPORTS_TORCHVISION, **FAKE_LIBRARIES}) as program:
        assert program.wait(30) == 0


def test_interpreters_own_sitecustomize_still_runs(tmp_path):
    script = """\
import os, subprocess, sys
os.environ["PYTHONPATH"] += os.pathsep + os.path.dirname(__file__) + "/site"
subprocess.run([sys.executable, "-c", "import sitecustomize; print(sitecustomize.OWNER)"])
"""
    with running(tmp_path, {"train.py": script, "site/sitecustomize.py": "OWNER = 'the site'"}) as program:
        assert program.wait(30) == 0
    assert logged(tmp_path) == "the site"


ORDINARY_SCRIPT = """\
import argparse, atexit, multiprocessing, pathlib, pickle, sys, threading

class Row:
    value = 3

def square(row):
    return row.value**2

def save(name):
    pathlib.Path(name).write_bytes(pickle.dumps(Row()))

def save_later():
    threading.main_thread().join()
    save("thread.out")

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--config")
    config = pathlib.Path(parser.parse_args().config).read_text()
    unclosed = open("unclosed.out", "w")
    print(config, parser.prog, pathlib.Path(sys.argv[0]).samefile(__file__), __spec__, __package__, file=unclosed)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(pool.map(square, [Row()]), file=unclosed)
    atexit.register(save, "atexit.out")
    threading.Thread(target=save_later).start()
"""


@pytest.mark.parametrize("ending", ["pass", "sys.exit(0)", "raise KeyError('W')"])
def test_script_leaves_the_same_files_as_with_python_alone(tmp_path, ending):
    files = {"train.py": f"{ORDINARY_SCRIPT}    {ending}\n", "conf/a b.yaml": "rate: 1"}
    arguments = ["--config", "conf/a b.yaml"]
    home = tmp_path / "home"
    (home / "conf").mkdir(parents=True)
    for name, text in files.items():
        (home / name).write_text(text)
    expected = subprocess.run([sys.executable, "train.py", *arguments], cwd=home, capture_output=True, check=False)

    with running(tmp_path, files, arguments=arguments) as program:
        assert program.wait(60) == expected.returncode
    assert logged(tmp_path) == expected.stderr.decode().replace(f"{home}/", "").rstrip()
    for name in ("unclosed.out", "atexit.out", "thread.out"):
        assert (tmp_path / name).read_bytes() == (home / name).read_bytes() != b""


@pytest.mark.parametrize(("options", "printed"), [({}, "['mine']"), ({"arguments": []}, "[]")])
def test_script_gets_the_name_of_its_study_only_without_arguments(tmp_path, options, printed):
    with running(tmp_path, {"train.py": "import sys; print(sys.argv[1:])"}, **options) as program:
        assert program.wait(30) == 0
    assert logged(tmp_path) == printed


def test_copy_of_the_bundle_replaces_no_file_and_follows_no_link(tmp_path):
    (tmp_path / "rows").mkdir()
    (tmp_path / "data").symlink_to("rows")
    (tmp_path / "state.yaml").write_text("round: 7")
    with running(tmp_path, {"train.py": "", "data/a.yaml": "", "state.yaml": "round: 0"}, arguments=[]) as program:
        assert program.wait(30) == 0
    assert (tmp_path / "state.yaml").read_text() == "round: 7"
    assert not [*(tmp_path / "rows").iterdir()]


def test_log_is_bounded_and_the_trainer_prints_all_of_it(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(output_log, "MAX_LOG_BYTES", 1000)
    with running(tmp_path, {"train.py": "for row in range(5000): print(row, 'x' * 99)"}) as program:
        assert program.wait(30) == 0
    kept = "".join(path.read_text() for path in sorted(tmp_path.glob("program-output*.log")))
    assert len(kept) < 70_000
    assert kept.splitlines()[-1].startswith("4999 ")
    assert capfd.readouterr().err.count("x" * 99) == 5000


@pytest.mark.slow
def test_flower_site_does_not_import_pytorch_which_would_make_its_weights_tensors():
    code = "import sys, appliance.trainer.flower.rounds; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
