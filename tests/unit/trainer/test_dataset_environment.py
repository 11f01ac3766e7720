"""A dataset's interpreter, variables and links, and the advice for code that lacks them."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.config.dataset_environment import find_environment_errors
from appliance.consent.privacy_limit import find_budget
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import Data, Machine, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.datasets.file_snapshot import take_snapshot
from appliance.trainer.process.dataset_record import count_revisions
from appliance.trainer.programs.echo import RawEcho
from appliance.trainer.programs.environment import dataset_variables, inherited_environment, task_environment
from appliance.trainer.programs.links import create_links
from appliance.trainer.programs.program import Program
from appliance.trainer.programs.site_settings import SiteSettings
from appliance.trainer_jobs.transient_unit import format_environment
from tests.end_to_end.process.dataset_environment_helpers import create_python

REPORTS = """\
import json, os, subprocess, sys
child = subprocess.check_output(["python", "-c", "import sys; print(sys.prefix)"], text=True).strip()
json.dump([sys.prefix, child, os.environ["TOKEN"], open("a/b.csv").read()], open("seen.json", "w"))
"""


def run_script(folder, script, data, files=(), pinned=()):
    """Return the script's failure, or None."""
    bundle = Bundle({"train.py": script, **dict(files)})
    options = {"script": "train.py", "arguments": []}
    study = Study("mine", task=TaskSettings("script", options=options, bundle=bundle.digest, files=dict(pinned)))
    site = SiteSettings(data, Machine(python=Path(sys.executable)))
    with contextlib.closing(Program(study, bundle, site, folder / "scratch")) as program:
        program.start_training(folder / "workspace", folder / "no-socket", RawEcho())
        return program.failure() if program.wait(60) else None


@pytest.fixture
def rows(tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "rows.csv").write_text("rows")
    (tmp_path / "workspace").mkdir()
    return tmp_path / "site" / "rows.csv"


def test_script_and_its_child_have_the_settings_of_the_dataset(tmp_path, rows):
    prefix = tmp_path / "venv"
    python = create_python(prefix, "own")
    data = Data(python=python, environment={"TOKEN": "t"}, links={"a/b.csv": rows})

    assert run_script(tmp_path, REPORTS, data) is None
    assert json.loads((tmp_path / "workspace" / "seen.json").read_text()) == [str(prefix), str(prefix), "t", "rows"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "advice"),
    [
        ("open('data/rows.csv')", '"data/rows.csv" ='),
        ("import os; open(os.path.abspath('rows.csv'))", '"rows.csv" ='),
        ("open('results/sample.png', 'w')", "create results/"),
        ("import numpy; numpy.loadtxt('rows.csv')", "links"),
        ("import urllib.error as e\ntry: raise e.URLError('x')\nexcept OSError: raise KeyError('y' * 900)", "HF_HOME"),
        ("raise type('OfflineModeIsEnabled', (ConnectionError,), {})()", "HF_HOME"),
        ("raise RuntimeError('Dataset not found. You can use download=True to download it')", "HF_HOME"),
        ("open('/absent/rows.csv')", None),
        ("import subprocess; subprocess.run(['absent-command'])", None),
    ],
)
def test_failure_has_the_advice_that_fits(tmp_path, script, advice):
    failure = run_script(tmp_path, script, Data())
    assert failure.file == "train.py"
    assert ("node.toml" in failure.text) == (advice is not None)
    assert (advice or "") in failure.text


def test_failure_of_a_worker_has_its_cause_and_no_traceback(tmp_path):
    message = 'Caught in worker 0.\nOriginal Traceback (most recent call last):\n  File "x.py"\nValueError: odd\n'
    failure = run_script(tmp_path, f"raise ValueError({message!r})", Data())
    assert failure.text == "ValueError: Caught in worker 0. ValueError: odd"


def test_links_follow_the_settings_and_never_touch_the_targets(tmp_path, rows):
    workspace = tmp_path / "workspace"
    (workspace / "data" / "MNIST" / "raw").mkdir(parents=True)  # from a failed download
    create_links(workspace, {"data": rows.parent, "old": rows})
    assert (workspace / "data" / "rows.csv").read_text() == "rows"

    create_links(workspace, {"data/other.csv": rows})
    assert (workspace / "data" / "other.csv").read_text() == "rows"
    assert not os.path.lexists(workspace / "old")
    assert [*rows.parent.iterdir()] == [rows]

    with pytest.raises(OperatorError, match="absent"):
        create_links(workspace, {"data": tmp_path / "absent"})


@pytest.mark.parametrize("name", ["file", "file/x", "directory", "link", "link/x"])
def test_link_replaces_nothing_of_the_program(tmp_path, rows, name):
    workspace = tmp_path / "workspace"
    (workspace / "directory").mkdir()
    (workspace / "directory" / "model").write_text("own")
    (workspace / "file").write_text("own")
    (workspace / "link").symlink_to(rows.parent)

    with pytest.raises(OperatorError, match="would replace"):
        create_links(workspace, {name: rows})
    create_links(workspace, {})
    assert (workspace / "directory" / "model").read_text() == (workspace / "file").read_text() == "own"
    assert [*(workspace / "link").iterdir()] == [workspace / "link" / "rows.csv"]


@pytest.mark.parametrize(
    "data",
    [
        *(Data(links={name: Path("/srv")}) for name in ("", ".", "../x", "/x", "a/../../x", ".p2pfl-node-links")),
        Data(links={"a": Path("/srv"), "a/b": Path("/srv")}),
        *(Data(environment={name: "secret"}) for name in ("P2PFL_SITE", "PYTHONPATH", "FLWR_HOME", "A=B")),
        Data(environment={"A": "secret\0"}),
    ],
)
def test_invalid_settings_are_rejected_without_their_values(data):
    [error] = find_environment_errors(data, Machine())
    assert "secret" not in str(error)


def test_only_a_link_counts_as_changed_rows(tmp_path, rows):
    def revision(data):
        return count_revisions(tmp_path, "rows", data, take_snapshot([]))

    data = Data(links={"data": rows.parent})
    assert revision(data) == 0
    assert revision(replace(data, python=Path("/opt/python"), environment={"A": "b"})) == 0
    assert revision(Data(links={"data": tmp_path})) == 1


def test_link_shares_the_privacy_budget_of_its_target(rows):
    datasets = {"table": Data("table", rows, epsilon=1.0), "app": Data(links={"data": rows.parent})}
    assert find_budget("app", datasets).epsilon == 1.0


@pytest.mark.parametrize(
    ("options", "shards", "partition", "warns"),
    [
        ({"partition_keys": False}, 1, {}, False),
        ({"partition_keys": False}, 3, {"partition-id": 0, "num-partitions": 3}, False),
        ({"partition_keys": True}, 1, {"partition-id": 0, "num-partitions": 1}, True),
    ],
)
def test_own_path_looks_like_a_simulation_only_to_an_earlier_study(rows, options, shards, partition, warns):
    task = TaskSettings("flower", bundle="sha256:" + "0" * 64, options=options)
    site = SiteSettings(Data(path=rows, shards=shards), Machine())
    assert site.node_config(task) == {"data-path": str(rows), **partition}
    assert bool(site.node_config_warnings(task)) is warns


@pytest.mark.parametrize(
    ("interfaces", "is_offline", "own", "expected"),
    [
        (["lo"], False, {}, "1"),
        (["lo", "eth0"], False, {}, None),
        (["lo", "eth0"], True, {}, "1"),
        (["lo"], True, {"HF_HUB_OFFLINE": "0"}, "0"),
    ],
)
def test_offline_defaults(monkeypatch, interfaces, is_offline, own, expected):
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    monkeypatch.setattr(socket, "if_nameindex", lambda: list(enumerate(interfaces)))
    variables = dataset_variables(Data(environment=own), sys.executable, is_offline=is_offline)
    assert variables.get("HF_HUB_OFFLINE") == expected


def test_environment_file_of_the_sandbox_quotes_values(tmp_path):
    value = 'a "b" $HOME `c` \\ \n#d'
    file = tmp_path / "environment"
    file.write_text(format_environment(Data(python=Path("/opt/a b/python"), environment={"TOKEN": value})))

    # Between double quotes, systemd follows the rules of a POSIX shell.
    command = f'. {file}; printf "%s|%s" "$TOKEN" "$P2PFL_PYTHON"'
    assert subprocess.check_output(["/bin/sh", "-c", command], text=True) == f"{value}|/opt/a b/python"


def test_variables_of_a_task_reach_no_other_study(rows):
    study = Study("mine", task=TaskSettings("mine:create", data="rows", code=f"sha256:{'0' * 64}"))
    before = (dict(os.environ), Path.cwd())
    inherited = inherited_environment()

    with task_environment(study, {"rows": Data(environment={"TOKEN": "t"}, links={"data": rows.parent})}):
        assert (os.environ["TOKEN"], Path("data/rows.csv").read_text()) == ("t", "rows")
        assert inherited_environment() == inherited
    assert (dict(os.environ), Path.cwd()) == before
    assert rows.exists()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["data", "data/rows.csv"])
@pytest.mark.parametrize("files", [{}, {"data/rows.csv": "sample"}, {"data/rows.csv": "sample", "data/load.py": ""}])
def test_path_from_the_script_file_leads_to_the_rows_of_the_site(tmp_path, rows, name, files):
    script = "import pathlib\nassert (pathlib.Path(__file__).parent / 'data/rows.csv').read_text() == 'rows'\n"
    if "data/load.py" in files:
        script += "import data.load"
    data = Data(links={name: rows.parent if name == "data" else rows})

    assert run_script(tmp_path, script, data, files) is None
    assert [*rows.parent.iterdir()] == [rows]
    assert rows.read_text() == "rows"
    assert not [*(tmp_path / "workspace").rglob("*.1*")]


@pytest.mark.slow
def test_sample_of_the_bundle_is_not_among_the_files_of_the_site(tmp_path, rows):
    script = "import pathlib\nfound = (pathlib.Path(__file__).parent / 'data').rglob('*.csv')\n"
    script += "assert [path.name for path in found] == ['rows.csv']"
    files = {"data/load.py": "", "data/sample.csv": "sample", "data/more/sample.csv": "sample"}
    assert run_script(tmp_path, script, Data(links={"data": rows.parent}), files) is None


def test_link_does_not_hide_a_pinned_file(tmp_path, rows):
    with pytest.raises(OperatorError, match="link data would hide data/vocabulary"):
        run_script(tmp_path, "", Data(links={"data": rows.parent}), pinned={"data/vocabulary": "sha256:" + "0" * 64})


@pytest.mark.slow
def test_link_can_be_added_after_the_first_run(tmp_path, rows):
    script = "open('data/rows.csv')"
    files = {"data/load.py": "", "data/sample.csv": "rows"}
    assert run_script(tmp_path, script, Data(), files) is not None

    (rows.parent / "sample.csv").write_text("rows")
    for _ in range(2):
        assert run_script(tmp_path, script, Data(links={"data": rows.parent}), files) is None
    assert (rows.parent / "sample.csv").exists()


@pytest.mark.slow
def test_file_of_the_bundle_returns_when_its_link_is_removed(tmp_path, rows):
    script = "open('data/rows.csv')"
    files = {"data/rows.csv": "sample"}
    assert run_script(tmp_path, script, Data(links={"data": rows.parent}), files) is None
    assert run_script(tmp_path, script, Data(), files) is None
    assert rows.read_text() == "rows"
