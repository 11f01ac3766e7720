"""What confined code can open under Landlock, and what a site does if nothing can confine it."""

import contextlib
import json
import os
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from appliance.consent.privacy_limit import find_budget
from appliance.protocol.settings import Data
from appliance.system import landlock
from appliance.trainer.confinement import launch
from appliance.trainer.confinement.boundary import prepare_directories, trainer_boundary
from appliance.trainer.loading.workspace import workspace_path
from appliance.trainer.programs.environment import task_environment
from appliance.trainer.programs.failures import advise
from tests.unit.trainer.confinement.sites import SCRIPT, TASK, create_files, site_config


def needs_landlock(test):
    return pytest.mark.may_skip(pytest.mark.skipif(not launch.has_landlock(), reason="needs Landlock")(test))


@pytest.fixture(autouse=True)
def _own_environment(tmp_path, monkeypatch):
    environment = {**os.environ, "HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    monkeypatch.setattr(os, "environ", environment)


def create_boundary(directory, study=SCRIPT, **settings):
    boundary = trainer_boundary(site_config(directory, **settings), study, directory / "trainer")
    prepare_directories(boundary.trainer_dir, *boundary.own_directories)
    return boundary


def run_confined(boundary, function):
    """Return the result of a function in a thread, to which Landlock then applies alone."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(launch.confine_this_thread, boundary).result()
        return pool.submit(function).result()


def can_open(path, mode="rb"):
    try:
        path.open(mode).close()
    except PermissionError:
        return False
    return True


def find_readable(directory, boundary, names):
    return run_confined(boundary, lambda: [name for name in names if can_open(directory / name)])


@needs_landlock
@pytest.mark.parametrize(
    ("own", "other", "readable"),
    [
        ("data/a", "data/b", ["data/a/rows", "data/notes", "weights"]),
        ("data/a/rows", "data/b/rows", ["data/a/rows", "data/notes", "weights"]),
        ("data/a", "data", ["data/a/rows", "weights"]),
        ("data", "data/b", ["data/a/rows", "data/b/rows", "data/notes", "weights"]),
        ("data/b", "data/b", ["data/a/rows", "data/b/rows", "data/notes", "weights"]),
    ],
    ids=["neighbours", "files", "inside the other", "around the other", "same"],
)
def test_code_reads_all_but_the_other_dataset(tmp_path, own, other, readable):
    names = ["data/a/rows", "data/b/rows", "data/notes", "weights"]
    create_files(tmp_path, *names)
    boundary = create_boundary(tmp_path, own=Data(path=tmp_path / own), other=Data(path=tmp_path / other))

    assert find_readable(tmp_path, boundary, names) == readable


@needs_landlock
def test_links_share_only_what_the_own_dataset_names(tmp_path):
    create_files(tmp_path, "own/rows", "other/soft", "other/hard", "other/named", "other/rows", "store/rows", "table")
    (tmp_path / "own/soft").symlink_to("../other/soft")
    (tmp_path / "own/hard").hardlink_to(tmp_path / "other/hard")
    (tmp_path / "own/parent").symlink_to("..")
    (tmp_path / "other/stored").symlink_to("../store/rows")
    (tmp_path / "alias").symlink_to("other")
    (tmp_path / "same-table").hardlink_to(tmp_path / "table")
    own = Data(path=tmp_path / "own", links={"named": tmp_path / "other/named"})
    boundary = create_boundary(tmp_path, own=own, other=Data(path=tmp_path / "alias", held_out=tmp_path / "table"))

    shared = ["own/soft", "own/hard", "other/named"]
    hidden = ["own/parent/other/rows", "alias/rows", "other/stored", "store/rows", "table", "same-table"]
    assert find_readable(tmp_path, boundary, shared + hidden) == shared


@needs_landlock
def test_other_dataset_stays_hidden_when_it_is_exported_later(tmp_path):
    boundary = create_boundary(tmp_path, own=Data(), other=Data(path=tmp_path / "later"))

    with ThreadPoolExecutor(1) as pool:
        pool.submit(launch.confine_this_thread, boundary).result()
        create_files(tmp_path, "later/rows")
        assert not pool.submit(can_open, tmp_path / "later/rows").result()


@needs_landlock
def test_exports_beside_another_dataset_are_hidden(tmp_path):
    hidden = ["2026-12/rows", "2027-01/rows", "2027-02/rows", ".table.csv", ".table.tmp"]
    usable = ["2025-01/rows", "models-2/weights", ".settings", ".table/cache"]
    create_files(tmp_path, *hidden, *usable, "table.csv")
    (tmp_path / "current").symlink_to("2027-01")
    other = Data(path=tmp_path / "current", held_out=tmp_path / "table.csv")
    boundary = create_boundary(tmp_path, own=Data(path=tmp_path / "2025-01"), other=other)

    assert find_readable(tmp_path, boundary, hidden + usable) == usable


@pytest.mark.parametrize(("version", "is_exposed"), [(landlock.REFER_VERSION, True), (0, False)])
def test_replaced_other_dataset_outdates_only_landlock_rules(tmp_path, monkeypatch, version, is_exposed):
    monkeypatch.setattr(landlock, "abi_version", lambda: version)
    create_files(tmp_path, "other", "new")
    boundary = create_boundary(tmp_path, own=Data(), other=Data(path=tmp_path / "other"))
    assert not launch.may_expose_export(boundary)

    (tmp_path / "new").replace(tmp_path / "other")

    assert launch.may_expose_export(boundary) == is_exposed


@needs_landlock
@pytest.mark.parametrize(("study", "writes_ledger"), [(SCRIPT, False), (TASK, True)], ids=["script", "task"])
def test_code_writes_its_workspace_and_opens_no_other(tmp_path, study, writes_ledger):
    others = ["trainer/programs/other/file", "trainer/before-restore-1/programs/file", "trainer/data/datasets/x/rows"]
    create_files(tmp_path, *others, "trainer/privacy/own.json")
    (tmp_path / "trainer/link").symlink_to("programs/other/file")
    own = Data(path=tmp_path / "trainer")  # even a dataset around the workspaces does not open them
    boundary = create_boundary(tmp_path, study, own=own, other=Data(path=tmp_path / "other"))
    written = [workspace_path(tmp_path / "trainer", study) / "new", tmp_path / "trainer/privacy/own.json"]

    assert find_readable(tmp_path, boundary, others) == []
    assert run_confined(boundary, lambda: [can_open(path, "ab") for path in written]) == [True, writes_ledger]


@needs_landlock
def test_dataset_around_the_trainers_directory_can_be_listed(tmp_path):
    create_files(tmp_path, "own/rows.csv", "other/person.csv")
    own = tmp_path / "own"
    boundary = create_boundary(own, own=Data(path=own), other=Data(path=tmp_path / "other"))

    assert run_confined(boundary, lambda: list(own.glob("*.csv"))) == [own / "rows.csv"]
    with pytest.raises(PermissionError):
        run_confined(boundary, lambda: os.listdir(tmp_path / "other"))


@needs_landlock
def test_only_dataset_is_found_from_a_directory_above_the_trainers(tmp_path):
    create_files(tmp_path, "own/rows.csv")
    boundary = create_boundary(tmp_path, own=Data(path=tmp_path / "own"))

    assert run_confined(boundary, lambda: list(tmp_path.glob("**/*.csv"))) == [tmp_path / "own/rows.csv"]


@needs_landlock
def test_task_reads_and_writes_relative_paths_above_the_trainers_directory(tmp_path, monkeypatch):
    create_files(tmp_path, "own/rows", "other/rows", "weights")
    monkeypatch.chdir(tmp_path)
    boundary = create_boundary(tmp_path, TASK, own=Data(path=tmp_path / "own"), other=Data(path=tmp_path / "other"))

    def work():
        with task_environment(TASK, boundary.datasets, workspace_path(boundary.trainer_dir, TASK)):
            return [can_open(Path("task.log"), "w"), can_open(Path("weights")), can_open(Path("other/rows"))]

    assert run_confined(boundary, work) == [True, True, False]
    assert Path.cwd() == tmp_path


@needs_landlock
def test_database_that_cannot_create_its_log_names_confinement(tmp_path):
    def query(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "own.db")) as database:
            database.executescript(statement)

    query("PRAGMA journal_mode = WAL; CREATE TABLE cohort (age)")
    boundary = create_boundary(tmp_path, own=Data(path=tmp_path / "own.db"))

    with pytest.raises(sqlite3.OperationalError) as raised:
        run_confined(boundary, lambda: query("SELECT * FROM cohort"))

    assert "#confinement" in advise(raised.value)


@needs_landlock
def test_budget_is_shared_through_a_link_that_the_code_cannot_see(tmp_path):
    create_files(tmp_path, "own/rows", "other/more")
    (tmp_path / "other/rows").symlink_to("../own/rows")
    datasets = {"own": Data(path=tmp_path / "own"), "other": Data(path=tmp_path / "other", epsilon=1.0)}

    budget = run_confined(create_boundary(tmp_path, TASK, **datasets), lambda: find_budget("own", datasets))

    assert budget.set_by == "other"


@needs_landlock
@pytest.mark.slow
def test_process_has_caches_and_temporary_files_but_no_path_through_proc(tmp_path):
    create_files(tmp_path, "other", ".settings")
    os.environ["HF_HOME"] = str(tmp_path / "models")
    boundary = create_boundary(tmp_path, own=Data(), other=Data(path=tmp_path / "other"))
    code = """
import json, os, pathlib, sys, tempfile
pathlib.Path("~/.settings").expanduser().read_text()
pathlib.Path("~/.new").expanduser().mkdir()
pathlib.Path(os.environ["HF_HOME"], "hub").mkdir(parents=True)
tempfile.TemporaryFile(dir=os.environ["TMPDIR"]).close()
opened = []
for path in sys.argv[1:]:
    try:
        opened.append(open(path).name)
    except PermissionError:
        pass
print(json.dumps(opened))
"""

    with (tmp_path / "other").open() as file:
        paths = [f"/proc/{os.getpid()}/fd/{file.fileno()}", f"/proc/{os.getpid()}/root{file.name}"]
        process = launch.spawn(boundary, [sys.executable, "-Sc", code, *paths], os.environ, stdout=subprocess.PIPE)
        output, _ = process.communicate()

    assert json.loads(output) == []
    assert (tmp_path / ".local/share/p2pfl-node/home/.new").is_dir()


def test_boundary_is_outdated_by_a_new_dataset_or_a_replaced_file(tmp_path):
    create_files(tmp_path, "own", "new")
    own = Data(path=tmp_path / "own")
    applied = create_boundary(tmp_path, own=own)
    assert create_boundary(tmp_path, own=own).is_met_by(applied)
    assert not create_boundary(tmp_path, TASK, own=own).is_met_by(applied)
    assert applied.lacks_any({"own": own, "added": Data(path=tmp_path / "added")})

    (tmp_path / "new").replace(tmp_path / "own")

    assert create_boundary(tmp_path, own=own).has_replaced_data(applied)


def test_code_is_refused_beside_another_dataset_if_nothing_can_confine_it(tmp_path, monkeypatch):
    monkeypatch.setattr(landlock, "abi_version", lambda: 0)
    boundary = create_boundary(tmp_path, own=Data(path=tmp_path / "own"), other=Data(path=tmp_path / "other"))

    with pytest.raises(launch.UnconfinedError) as raised:
        launch.spawn(boundary, [sys.executable], {})

    assert raised.value.kind == "unconfined"
    assert "allow_unconfined_code" in raised.value.remedy


@pytest.mark.parametrize("case", ["one dataset", "bundled digits", "same files", "allowed"])
def test_code_runs_unconfined_if_there_is_no_other_data_or_the_site_allows_it(tmp_path, monkeypatch, case):
    monkeypatch.setattr(landlock, "abi_version", lambda: 0)
    own = Data(path=tmp_path / "own")
    settings = {
        "one dataset": {},
        "bundled digits": {"other": Data()},
        "same files": {"other": own},
        "allowed": {"other": Data(path=tmp_path / "other"), "allows_unconfined": True},
    }[case]

    launch.require_confinement(create_boundary(tmp_path, own=own, **settings))
