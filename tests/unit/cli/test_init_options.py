"""For every combination of options, ``init`` writes a cluster that ``check`` accepts, or writes nothing."""

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.config.config import load
from appliance.study_setup.study_file import load_study

TASK = """
from appliance.trainer.image_tasks import ann as make
"""
TABLES = "--data table:a.csv --data table:b.csv"


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "init_plugin", raising=False)
    for name in ("a.csv", "b.csv"):
        Path(name).write_text("x,y\n1,a\n2,b\n")
    Path("empty.csv").touch()
    Path("init_plugin.py").write_text(TASK)


def run(command):
    return CliRunner().invoke(main, command.split(), catch_exceptions=False)


@pytest.mark.slow
@pytest.mark.parametrize("data", ["", "--alpha 0.01", "--data mnist:.", "--data table:a.csv", TABLES])
@pytest.mark.parametrize("task", ["", "ann", "cnn", "tabular", "init_plugin:make", "init_plugin:typo"])
@pytest.mark.parametrize("accept", ["all", "ask"])
def test_check_accepts_whatever_init_writes(data, task, accept):
    created = run(f"init c --nodes 2 --task-folder . --accept {accept} {data} {task and '--task'} {task}")
    if created.exit_code:
        assert not [*Path().glob("*c"), *Path().glob(".c*")]
        assert task or "mnist" in data, created.output
        return
    checked = run("check --config c/node1/node.toml")
    assert checked.exit_code == 0, checked.output
    assert Path("c/node1/study.toml").exists() == ("can run the study" in checked.output)


def test_columns_that_one_table_lacks_are_named():
    assert not run(f"init same {TABLES}").stderr
    Path("a.csv").write_text("x,y,bmi\n1,a,20\n2,b,30\n")
    result = run(f"init c {TABLES}")
    assert (result.exit_code, "b.csv" in result.stderr, "bmi" in result.stderr) == (0, True, True)


def test_each_node_gets_its_whole_table():
    assert run(f"init c {TABLES}").exit_code == 0
    tables = [load(file).data["table"] for file in sorted(Path("c").glob("*/node.toml"))]
    assert [(data.path, data.shards) for data in tables] == [(Path(name).absolute(), 1) for name in ("a.csv", "b.csv")]


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (f"{TABLES} --nodes 3", "2 tables"),
        (f"{TABLES} --host a --host b --host c", "2 tables"),
        (f"{TABLES} --alpha 1", "--alpha"),
        ("--data table:a.csv --data digits", "--data"),
        ("--data table:a.csv --data table:a.csv", "twice"),
        ("--data table:a.csv --data table:missing.csv", "missing.csv"),
        ("--data table:a.csv --data table:empty.csv", "empty.csv"),
        ("--state /var/lib/p2pfl-node", "--host"),
    ],
)
def test_inconsistent_options_are_rejected(options, cause):
    result = run(f"init c {options}")
    assert (result.exit_code, Path("c").exists()) == (1, False)
    assert cause in result.stderr


def test_table_of_another_machine_need_not_be_here():
    result = run("init c --host a --host b --data table:a.csv --data table:/srv/b.csv --state /var/lib/p2pfl-node")
    assert result.exit_code == 0
    assert "/srv/b.csv" in result.stderr
    assert load(Path("c/node1/node.toml")).state == Path("/var/lib/p2pfl-node")


def test_study_copied_into_a_table_cluster_is_its_first():
    run(f"init c {TABLES}")
    assert load(Path("c/node0/node.toml")).studies.first is None
    Path("c/node0/study.toml").touch()
    assert load(Path("c/node0/node.toml")).studies.first == Path("c/node0/study.toml").absolute()


def test_endless_first_studies_are_trials():
    run("init c")
    role = Path(__file__).parents[3] / "ansible/roles/p2pfl_node/files"
    assert load_study(Path("c/node0/study.toml")).is_trial
    trial = load_study(role / "study.toml")
    assert trial.is_trial
    assert trial.rounds == load_study(Path("c/node0/study.toml")).rounds
    assert trial.rounds.grace_period_s == 5
