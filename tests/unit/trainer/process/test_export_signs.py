"""Exports that have paused or failed are not read, and changes under a running program are reported."""

import os

import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.datasets.file_snapshot import take_snapshot
from appliance.trainer.process import export_signs
from appliance.trainer.process.dataset_watch import SHRUNK_QUIET_S, DatasetWatch
from appliance.trainer.process.export_signs import find_open_file, follow_writes
from appliance.trainer.programs.program_data import ProgramData
from tests.unit.trainer.process.tables import TASK, export


@pytest.fixture
def table(tmp_path):
    path = tmp_path / "rows.csv"
    export(path, 100)
    return path


def waiting_time(table):
    """Return how long a new task process waits for the table."""
    sleeps = []
    watch = DatasetWatch("rows", lambda: {"rows": Data("table", table)}, lambda: sum(sleeps), trainer_dir=table.parent)
    watch.wait_for_export(lambda _: None, lambda _: sleeps.append(5))
    return sum(sleeps)


def test_writer_that_proc_does_not_show_is_awaited(table):
    follow_writes([Data("table", table)])
    with table.open("a") as file:
        print("1,1,yes", file=file, flush=True)
        assert take_snapshot([table]).find_open_file() is None
        with pytest.raises(OperatorError, match="open for writing"):
            waiting_time(table)
    assert waiting_time(table) < SHRUNK_QUIET_S


def test_open_database_is_no_export(tmp_path):
    path = tmp_path / "rows.sqlite"
    follow_writes([Data(path=path)])
    with path.open("w") as file:
        print("row", file=file, flush=True)
        assert find_open_file(take_snapshot([path])) is None


def test_cut_last_line_is_refused_unless_the_file_is_new(table):
    waiting_time(table)
    content = table.read_text()[:-7]
    table.write_text(content)
    with pytest.raises(OperatorError, match="last line"):
        waiting_time(table)

    table.with_name("new").write_text(content)
    os.replace(table.with_name("new"), table)
    assert waiting_time(table) < SHRUNK_QUIET_S


def test_complete_table_may_lose_its_final_line_break(table):
    waiting_time(table)
    table.write_text(table.read_text().rstrip())
    assert waiting_time(table) > SHRUNK_QUIET_S


def test_write_without_a_descriptor_is_not_awaited_for_ever(table, monkeypatch):
    follow_writes([Data("table", table)])
    os.truncate(table, 6)
    assert find_open_file(take_snapshot([table]))
    monkeypatch.setattr(export_signs, "MAX_PAUSE_S", 0.0)
    assert not find_open_file(take_snapshot([table]))


def test_first_chunk_of_an_export_is_given_time_once(table):
    waiting_time(table)
    export(table, 30)
    assert waiting_time(table) > SHRUNK_QUIET_S
    assert waiting_time(table) < SHRUNK_QUIET_S


def test_cache_among_images_is_no_change(tmp_path):
    watch = DatasetWatch("rows", lambda: {"rows": Data("images", tmp_path)})
    (tmp_path / "features.pt").touch()
    assert not watch.has_changed()


def test_program_needs_a_restart_only_after_other_content(table):
    def start(started_at=1.0):
        order = WorkOrder("train", 1, None, Study("s", task=TaskSettings(**TASK)), started_at=started_at)
        return ProgramData(table.parent, order, DatasetWatch("rows", lambda: {"rows": Data("table", table)}))

    running = start()
    export(table, 100)
    assert not running.check().state.changes
    export(table, 99)
    assert running.check().needs_restart

    report = start().check()
    assert report.state.changes == 1
    assert not report.needs_restart
    assert not report.state.has_validation_set_of(running.check().state)
    assert not start(started_at=2.0).check().state.changes
