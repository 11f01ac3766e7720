"""``simulate``, ``study new`` and ``init`` for a script in an ordinary project directory."""

import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.cli.simulate import command as simulate
from appliance.config.config import load
from appliance.protocol.settings import Data
from appliance.study_setup.bundle_files import read_study_bundle
from appliance.study_setup.study_file import load_study

SITES = "--data a --data b --data c"
CODE = ["conf/base.yaml", "train.py", "util.py"]
SCRIPT = """\
import argparse, os, pathlib
import numpy as np
from p2pfl_node import Site
from util import EPOCHS

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
lr = parser.parse_args().lr
pathlib.Path("conf/base.yaml").read_text()
value = float(pathlib.Path(os.environ["P2PFL_DATA"], "value.yaml").read_text())

for work in Site().work(initial={"w": np.zeros(2)}, metadata={"script_epochs": str(EPOCHS)}):
    metrics = {"loss": value, "train_loss": lr, "last": work.study["rounds"]["last"] or 0}
    work.submit({"w": work.weights["w"] + 1}, samples=100, metrics=metrics, validation_samples=50)
"""


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)
    files = {"train.py": SCRIPT, "util.py": "EPOCHS = 7", "conf/base.yaml": "", ".venv/x.py": "", "runs/last.pt": ""}
    files |= {"a/value.yaml": "1", "b/value.yaml": "2", "c/value.yaml": "6"}
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)


def run(line, status=0):
    result = CliRunner().invoke(main, shlex.split(line), catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result.output


def study(name):
    return load_study(Path(f"{name}.toml"))


def bundled(name):
    return read_study_bundle(study(name), Path()).paths


@pytest.mark.slow
def test_simulate_trains_the_scripts_epochs_and_names_the_command_for_the_same_study(monkeypatch):
    jobs = []
    run_job = simulate.run_job

    def record(job, *arguments, **options):
        jobs.append(job)
        return run_job(job, *arguments, **options)

    monkeypatch.setattr(simulate, "run_job", record)

    lines = run(f"simulate train.py {SITES} -- --lr 0.25").splitlines()

    rows = [line.split() for line in lines if line[:11].strip().isdigit()]
    assert [row[0] for row in rows] == list("01234567")  # although the loss never improves
    assert sorted(map(float, rows[-1][1:])) == [0.25, 3, 7]
    assert jobs[-1].bundle.paths == CODE
    assert not list(Path().glob("*.toml"))

    _, _, options = lines[-1].partition(" study new ")
    run(f"study new {options}")
    assert study("train") == jobs[-1].study


@pytest.mark.slow
def test_simulate_gives_a_study_file_plain_directories():
    run("study new s train.py --rounds 1 -- --lr 0.25")
    assert "3.0000" in run(f"simulate s.toml {SITES}")


@pytest.mark.parametrize(
    ("line", "cause", "status"),
    [
        (f"simulate missing.py {SITES}", "missing.py", 1),
        ("simulate train.py --data missing", "missing", 2),
        ("simulate train.py --data /missing", "/missing", 1),
        (f"simulate train.py {SITES} --lr 1", "after --", 2),
        (f"simulate train.py {SITES} --alpha 1", "--alpha", 1),
        (f"simulate train.py {SITES} --sites 5", "--sites", 1),
        (f"simulate train.py {SITES} --rounds 1 --strategy krum", "5 sites", 1),
        (f"simulate train.py {SITES} --include a/value.yaml", "a site's data", 1),
        ("simulate s.toml -- --lr 1", "task.options.arguments", 1),
        ("study new s train.py --bundle conf", "not in conf", 1),
        ("study new s train.py --exclude missing", "--exclude", 1),
        ("study new s train.py --task ann", "--task", 2),
        ("study new s --task ann -- --lr 1", "after --", 1),
        ("study new s --task ann --rounds 1", "--rounds", 1),
        ("init lab --data a", "can't be split", 1),
        (f"init lab {SITES} --task ann", "plain directory", 1),
        ("init lab --data a --data images:b", "one kind", 1),
    ],
)
def test_refusal_names_its_cause(line, cause, status):
    assert cause in run(line, status)


def test_copy_replaces_the_arguments_and_keeps_the_exclusions():
    long = ["--name", "]" * 70, "--lr", "0.1"]
    run(f"study new first train.py --rounds 4 --exclude a --exclude b --exclude c -- {shlex.join(long)}")
    run("study new faster --from first.toml -- --lr 0.3")
    run("study new longer --from faster.toml --rounds 9")

    assert study("first").task.options["arguments"] == long
    assert study("longer").task.options["arguments"] == ["--lr", "0.3"]
    assert (study("faster").rounds.last, study("longer").rounds.last, study("longer").rounds.patience) == (4, 9, None)
    assert bundled("longer") == CODE

    run("study new more --from first.toml --bundle . --include runs/last.pt")
    assert bundled("more") == sorted([*CODE, "runs/last.pt"])


def test_bundle_takes_no_private_key_from_a_string():
    header = "-----BEGIN PRIVATE" + " KEY-----"
    Path("settings.py").write_text(f"KEY = {header + chr(10) + 'M' * 64!r}")
    assert "private key" in run("study new s train.py", status=1)


@pytest.mark.slow
def test_init_gives_each_node_its_directory_and_no_bundle_gets_data_or_keys():
    run(f"init lab {SITES} --accept-code")
    for number, name in enumerate("abc"):
        assert load(Path(f"lab/node{number}/node.toml")).data == {"directory": Data(path=Path(name).absolute())}
    assert not list(Path("lab").glob("*/study.toml"))

    run("study new s train.py --include '*'")
    assert study("s").task.data == "directory"
    assert bundled("s") == sorted([*CODE, "runs/last.pt"])
    assert "private key" in run("study new t train.py --include lab/ca/ca.key", status=1)


@pytest.mark.slow
def test_init_takes_a_directory_of_mnist_for_each_node():
    run("init lab --data mnist:a --data mnist:b --accept ask")
    assert load(Path("lab/node1/node.toml")).data == {"mnist": Data("mnist", Path("b").absolute())}
