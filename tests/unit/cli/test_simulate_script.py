"""What ``simulate``, ``check`` and ``study new`` make of a script's metrics, rounds, notices and files."""

import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.aggregation.script_metadata import DEFAULT_STEP_ROUNDS
from appliance.cli.main import main
from appliance.common.errors import ConfigurationError
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.study import Study
from appliance.study_setup.study_file import load_study, read_initial_model

pytestmark = pytest.mark.slow

SCRIPT = """\
import json
import numpy as np
from appliance.aggregation.script_metadata import ScriptMetadata
from p2pfl_node import Site

site = Site()
works = site.work(initial={"w": np.zeros(2)}, metadata=ScriptMetadata(counts_steps=True).encode())
for count, work in enumerate(works):
    done = round(float(work.weights["w"][0]))
    notices = {"first": "sent once"} if count == 0 and work.site.endswith("0") else {"later": "sent often"}
    site.ask("PUT", f"/v1/work/{work.number}/notices", json.dumps({"notices": notices}).encode())
    work.submit({"w": np.full(2, done + bool(work.epochs), "f4")}, samples=2000, metrics=METRICS)
"""


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("P2PFL_CONFIG", raising=False)


def run(*words, status=0):
    result = CliRunner().invoke(main, words, catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result.output


def write_script(metrics):
    Path("train.py").write_text(SCRIPT.replace("METRICS", metrics))


def run_printed_command(output):
    _, *words = shlex.split(output.splitlines()[-1])
    run(*words[words.index("study") :])
    return load_study(Path("train.toml"))


def test_a_script_that_counts_steps_without_metrics_gets_the_default_rounds_and_its_notices_once():
    write_script("{}")
    output = run("simulate", "train.py")

    assert f"round {DEFAULT_STEP_ROUNDS}" in output
    assert "loss" not in output
    assert output.count("sent once") == output.count("sent often") == 1
    assert "site0: sent once" in output
    assert "site0, site1, site2: sent often" in output
    assert run_printed_command(output).rounds.last == DEFAULT_STEP_ROUNDS


def test_a_script_with_only_dice_is_simulated_and_its_printed_study_trains():
    write_script('{"val_dice": 0.5 - done / 8}')
    output = run("simulate", "train.py", "--rounds=2")
    assert "0.2500" in output
    assert "worse" not in output, "nobody has said which way is better"

    study = run_printed_command(output)
    assert study.rounds.monitored_metric == MetricSpec(name="val dice", better="higher")
    declared = run("simulate", "train.toml", "--sites=3")
    assert "worse" in declared
    assert "-0.2500" not in declared, "the substitute for the loss"


def test_a_loss_that_dips_and_rises_causes_no_rollback_and_is_reported():
    write_script('{"loss": abs(done - 1) + 1}')
    output = run("simulate", "train.py", "--rounds=8")
    assert "8.0000" in output
    assert "Rolled back" not in output
    assert "worse" in output


def test_check_prints_the_notices_and_the_watched_metric():
    write_script('{"dice": 0.5 + done / 4}')
    Path("a").mkdir()
    run("init", "lab", "--nodes=1", "--data=a", "--accept-code")
    config = "--config=lab/node0/node.toml"
    run("study", "new", "s", "train.py", "--watch=dice", "--better=higher", config)

    output = CliRunner().invoke(main, ["check", "s.toml", config]).output
    assert output.count("sent once") == output.count("sent often") == 1
    assert "dice 0.5 before, 0.75 after" in output


def test_a_new_study_of_a_script_names_its_rounds_and_has_no_patience():
    write_script("{}")
    output = run("study", "new", "s", "train.py")
    rounds = load_study(Path("s.toml")).rounds
    assert rounds.patience is None
    assert f"rounds      {rounds.last}" in output


@pytest.mark.parametrize("flags", [["--watch=dice"], ["--better=lower"], ["--watch=loss", "--better=higher"]])
def test_a_metric_without_one_direction_is_rejected(flags):
    write_script("{}")
    assert "--better" in run("study", "new", "s", "train.py", *flags, status=1)


def test_a_script_that_names_files_outside_its_directory_gets_the_options_that_bundle_them():
    for name in ("configs/train.yaml", ".project-root", "data/rows.csv", "src/train.py"):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text('paths = "../configs", ".project-root", "data"\n')

    output = " ".join(run("study", "new", "a", "src/train.py").split())
    assert "names configs, .project-root," in output
    assert "--bundle . --include .project-root" in output
    assert "Warning" not in run("study", "new", "b", "src/train.py", "--bundle=.", "--include=.project-root")


@pytest.mark.parametrize("command", [["simulate"], ["study", "new", "s"]])
def test_a_notebook_is_rejected_with_its_conversion(command):
    Path("train.ipynb").write_text("{}")
    assert "nbconvert" in run(*command, "train.ipynb", status=1)


def test_a_pickle_as_initial_is_rejected_with_its_conversion():
    Path("ck.pt").write_bytes(b"PK\x03\x04" + bytes(100))
    with pytest.raises(ConfigurationError, match="save_file"):
        read_initial_model(Study(name="s", initial="ck.pt"), Path())
