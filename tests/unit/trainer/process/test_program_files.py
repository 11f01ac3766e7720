"""A change of a program's data is told from the program's own output."""

import contextlib
import os
import sqlite3
import subprocess
import sys
from types import SimpleNamespace

import pytest

from appliance.protocol.settings import Data, TaskSettings
from appliance.protocol.study import Study
from appliance.site.data_check import DATA_CHECK_VARIABLE
from appliance.site.work_orders import WorkOrder
from appliance.trainer.loading.workspace import workspace_path
from appliance.trainer.process import task_files
from appliance.trainer.process.dataset_watch import DatasetWatch
from appliance.trainer.programs.program_data import ProgramData
from appliance.trainer.programs.repeated_changes import MAX_RESTARTS, RepeatedChanges
from appliance.trainer.programs.site_customization import WRITE_LOG_VARIABLE

ORDER = WorkOrder("train", 1, None, Study("s", task=TaskSettings(name="script", data="rows")), started_at=1.0)
HOOKS = f"""
import os, shutil, sqlite3
from appliance.trainer.programs.write_log import install_hooks
install_hooks(os.environ["{WRITE_LOG_VARIABLE}"])
"""


class ScriptSite:
    """The trainer's side of a script that keeps its state."""

    def __init__(self, root):
        self.root = root
        self.repeated = RepeatedChanges()
        self.restarts = 0
        self.starts = 0
        for name in ("rows/train.npz", "validation/val.npz", "linked/extra.json"):
            self.write(name, "old")
        self.dataset = Data(path=root / "rows", held_out=root / "validation", links={"extra": root / "linked"})

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        staging = self.root / "staging"  # a new inode shows the change, however coarse the file system's clock is
        staging.write_text(text)
        staging.replace(path)

    def start(self, *, is_restarted=False):
        self.starts += 1
        scratch = self.root / "runs" / str(self.starts) / "tmp"
        scratch.mkdir(parents=True)
        self.program = SimpleNamespace(scratch=scratch, variables={}, find_writable_files=set, bundled_files=["config"])
        watch = DatasetWatch("rows", lambda: {"rows": self.dataset})
        self.data = ProgramData(self.root / "trainer", ORDER, watch, repeated=self.repeated)
        self.data.follow(self.program, claims=0, is_restarted=is_restarted)

    def begin_work(self):
        """Return whether the script was restarted first."""
        request = self.program.variables[DATA_CHECK_VARIABLE]
        open(request, "w").close()
        assert self.data.is_check_requested
        must_restart = self.data.answer_check()
        assert os.path.exists(request) == must_restart

        if must_restart:
            self.restarts += 1
            self.start(is_restarted=True)
            assert not self.begin_work()
        return must_restart

    def run(self, code):
        environment = {**os.environ, **self.program.variables}
        subprocess.run([sys.executable, "-c", HOOKS + code], cwd=self.root, env=environment, check=True)

    @property
    def changes(self):
        return self.data.check().state.changes


@pytest.fixture
def site(tmp_path):
    site = ScriptSite(tmp_path)
    site.start()
    site.begin_work()
    return site


@pytest.mark.parametrize(
    "name", ["rows/train.npz", "rows/new/1.pt", "rows/events.log", "validation/val.npz", "linked/extra.json"]
)
def test_changed_or_added_file_restarts_the_script_and_counts_once(site, name):
    site.write(name, "new")
    assert not site.changes, "the round that runs has the old rows"

    assert site.begin_work()
    assert not site.begin_work()
    report = site.data.check()
    assert (report.state.changes, report.state.validation_changes, report.needs_restart) == (1, 1, False)


def test_replaced_other_dataset_restarts_the_script_once_and_is_no_change(site):
    assert site.data.answer_check(sees_new_dataset=True)
    site.start(is_restarted=True)

    assert not site.data.answer_check(sees_new_dataset=True)
    assert not site.changes


def test_removed_file_restarts_the_script(site):
    (site.root / "rows/train.npz").unlink()
    assert site.begin_work()


def test_export_with_the_same_content_is_no_change(site):
    site.write("rows/train.npz", "old")
    assert not site.begin_work()


def test_change_between_two_runs_is_recorded(site):
    site.write("rows/train.npz", "new")
    site.start()
    assert site.changes == 1


def test_program_without_checks_is_told_of_the_file(tmp_path):
    site = ScriptSite(tmp_path)
    site.start()
    site.write("rows/train.npz", "new")

    report = site.data.check()
    assert report.needs_restart
    assert "train.npz" in report.warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [
        "open('rows/cache.csv', 'a').write('1')",
        "open('rows/train.npz', 'a').write('1')",
        "open('t', 'w').write(str(os.getpid())); os.replace('t', 'linked/cache')",
        "shutil.rmtree('rows/c', ignore_errors=True); os.mkdir('rows/c'); open(f'rows/c/{os.getpid()}', 'w')",
        "sqlite3.connect('rows/cache.db').execute(f'create table t{os.getpid()} (a)')",
        "import pyarrow as pa, pyarrow.parquet as pq; pq.write_table(pa.table({'a': [os.getpid()]}), 'rows/history')",
        "import pyarrow as pa, pyarrow.feather as pf; pf.write_feather(pa.table({'a': [os.getpid()]}), 'rows/history')",
    ],
)
def test_own_writes_are_no_change_also_for_the_next_run(site, code):
    for _ in range(2):
        site.run(code)
        assert not site.begin_work()

    site.start()
    assert not site.changes


@pytest.mark.slow
@pytest.mark.parametrize("code", ["open('rows/train.npz', 'a').write('1')", "open('rows/train.npz', 'r+')"])
def test_export_counts_after_the_script_has_opened_the_file(site, code):
    site.run(code)
    site.begin_work()

    site.write("rows/train.npz", "new")
    assert site.begin_work()


@pytest.mark.slow
def test_database_that_the_script_only_opens_is_still_data(site):
    site.run("sqlite3.connect('rows/train.npz')")
    site.write("rows/train.npz", "new")
    assert site.begin_work()


def connect(path):
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("pragma journal_mode = wal")
    connection.execute("create table if not exists t as select 1 as v")
    return contextlib.closing(connection)


@pytest.mark.parametrize("dataset", ["rows", "rows/cohort.db"])
def test_commit_to_a_write_ahead_log_is_a_change_but_reading_is_not(tmp_path, dataset):
    site = ScriptSite(tmp_path)
    site.dataset = Data(path=tmp_path / dataset)
    database = tmp_path / "rows/cohort.db"
    with connect(database):
        pass

    site.start()
    site.program.find_writable_files = lambda: {f"{database}{suffix}" for suffix in ("", "-wal", "-shm")}
    with connect(database):
        assert not site.begin_work()
    assert not site.begin_work()

    with connect(database):
        assert not site.begin_work()
        with connect(database) as steward:
            steward.execute("delete from t")
        assert site.begin_work()
        assert not site.begin_work()


def test_write_ahead_log_of_the_scripts_own_database_is_output(site):
    database = site.root / "rows/history.db"
    site.program.find_writable_files = lambda: {str(database)}
    with connect(database) as script:
        assert not site.begin_work()
        script.execute("delete from t")
        assert not site.begin_work()
    assert not site.begin_work()


@pytest.fixture(params=["rows", "rows/.cache", "workspace"])
def outputs(site, request):
    """A directory in which the script has written a cache and a checkpoint, before it was restarted for a change."""
    directory = site.root / request.param
    if request.param == "workspace":
        directory = workspace_path(site.root / "trainer", ORDER.study)
    directory.mkdir(parents=True, exist_ok=True)
    site.run(f"for name in ('a.ckpt', 'cache.pt'): open(f'{directory}/{{name}}', 'w').write('1')")
    site.write("rows/train.npz", "new")
    assert site.begin_work()
    return directory


@pytest.mark.slow
def test_older_file_is_named_if_it_is_read_and_its_removal_restarts_the_script(site, outputs):
    assert not site.data.check().warnings

    site.run(f"open('{outputs}/cache.pt'); open('rows/train.npz')")
    [warning] = site.data.check().warnings
    assert str(outputs / "cache.pt") in warning
    assert "a.ckpt" not in warning
    assert "train.npz" not in warning

    (outputs / "cache.pt").unlink()
    assert site.begin_work()
    site.run(f"open('{outputs}/cache.pt', 'w'); open('{outputs}/cache.pt')")
    assert not site.data.check().warnings


@pytest.mark.slow
@pytest.mark.parametrize("code", ["os.remove(path)", "open(path, 'w').write('2')"])
def test_checkpoint_that_the_script_resumes_from_and_replaces_is_no_change(site, outputs, code):
    site.run(f"path = '{outputs}/a.ckpt'; open(path); {code}")
    assert not site.begin_work()
    assert not site.data.check().warnings


@pytest.mark.slow
def test_native_read_is_seen_and_a_bundled_file_is_no_cache(site):
    workspace = workspace_path(site.root / "trainer", ORDER.study)
    site.write(workspace / "config", "1")
    site.run("import pyarrow as pa, pyarrow.parquet as pq; pq.write_table(pa.table({'a': [1]}), 'rows/cache')")
    site.write("rows/train.npz", "new")
    assert site.begin_work()

    site.run(f"import pyarrow.parquet as pq; pq.read_table('rows/cache'); open('{workspace}/config')")
    [warning] = site.data.check().warnings
    assert "rows/cache" in warning
    assert "config" not in warning


def test_file_that_appears_during_the_start_up_is_output(site):
    site.start()
    site.write("rows/cache.h5", "native")
    assert not site.begin_work()
    assert not site.changes


@pytest.mark.parametrize("name", ["rows/cache.h5", "rows/epoch-{}.h5"])
def test_write_without_a_trace_is_tolerated_only_while_it_recurs(site, name):
    for number in range(6):
        site.write(name.format(number), str(number))
        site.begin_work()
    assert site.restarts == MAX_RESTARTS
    assert site.data.check().warnings

    assert site.begin_work()


def test_table_that_is_exported_in_every_round_is_never_taken_for_output(tmp_path):
    site = ScriptSite(tmp_path)
    site.dataset = Data(path=tmp_path / "rows/train.npz")
    site.start()
    site.begin_work()
    for number in range(MAX_RESTARTS + 2):
        site.write("rows/train.npz", str(number))
        assert site.begin_work()


def test_directory_that_is_too_large_is_reported_and_the_others_are_watched(tmp_path, monkeypatch):
    monkeypatch.setattr(task_files, "MAX_FILES", 2)
    site = ScriptSite(tmp_path)
    site.write("linked/second.json", "old")
    site.start()
    site.begin_work()
    assert site.data.check().warnings

    site.write("rows/train.npz", "new")
    assert site.begin_work()
