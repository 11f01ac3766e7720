"""Data that keeps changing still trains, and a task's own files cause only warnings."""

import itertools
import os
import time

import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Data, Machine
from appliance.trainer.evaluation.sample_history import SampleHistory
from appliance.trainer.loading import task_loader
from appliance.trainer.process import task_files
from appliance.trainer.process.dataset_watch import QUIET_S, ChangedDuringReadError, DatasetWatch
from appliance.trainer.process.loaded_data import LoadedData
from appliance.trainer.process.study_session import create_trainer
from appliance.trainer.process.task_files import TaskFiles
from tests.end_to_end.process.waiting import until
from tests.unit.trainer.process.changed_data_helpers import STUDY
from tests.unit.trainer.process.tables import export


def export_atomically(table, rows):
    export(table.with_name(".new"), rows)
    os.replace(table.with_name(".new"), table)


def waiting_time(data, each_second):
    seconds = []
    watch = DatasetWatch("rows", lambda: {"rows": data}, lambda: len(seconds))
    watch.wait_for_export(lambda _: None, lambda _: seconds.append(each_second()))
    return len(seconds)


def test_table_that_keeps_being_replaced_is_read(tmp_path):
    table = tmp_path / "rows.csv"
    export(table, 20)
    assert waiting_time(Data("table", table), lambda: export_atomically(table, 20)) < 2 * QUIET_S


def test_images_are_read_while_a_few_arrive(tmp_path):
    images = (tmp_path / f"{number}.png" for number in itertools.count())
    for image in itertools.islice(images, 700):
        image.touch()
    assert waiting_time(Data("images", tmp_path), lambda: next(images).touch()) < 2 * QUIET_S


def test_second_read_survives_a_replacement_but_no_overwriting(tmp_path, monkeypatch):
    table = tmp_path / "rows.csv"
    datasets = {"rows": Data("table", table)}
    load = task_loader.load

    def load_during(change):
        export(table, 300)
        monkeypatch.setattr(task_loader, "load", lambda *args, **kwargs: change(table, 200) or load(*args, **kwargs))
        watch = DatasetWatch("rows", lambda: datasets, is_reread=True)
        return create_trainer(STUDY, datasets, Machine(), tmp_path, None, watch=watch).task

    task = load_during(export_atomically)
    assert len(task.training) + len(task.held_out) == 300
    with pytest.raises(ChangedDuringReadError):
        load_during(export)


def test_plug_in_keeps_its_cache_and_is_warned_if_the_data_is_newer(tmp_path, monkeypatch):
    table = tmp_path / "rows.csv"
    datasets = {"rows": Data("table", table)}
    study = replace(STUDY, task=replace(STUDY.task, name="mine:make", code="sha256:" + "0" * 64))
    weights = tmp_path / "data" / "weights.pt"
    weights.parent.mkdir()
    load = task_loader.load

    def load_plug_in(_, data, cache, *arguments, **__):
        assert (cache / weights.name).exists()
        return load(STUDY.task, data, cache, *arguments)

    def warnings():
        watch = DatasetWatch("rows", lambda: datasets)
        history = SampleHistory(tmp_path, study)
        trainer = create_trainer(study, datasets, Machine(), tmp_path, None, history=history, watch=watch)
        return LoadedData(tmp_path, study, trainer, history, watch).report.warnings

    monkeypatch.setattr(task_loader, "load", load_plug_in)
    export(table, 300)
    until(lambda: time.time() > table.stat().st_ctime + 0.02, "the file system's clock advances")
    weights.touch()
    assert not warnings()

    until(lambda: time.time() > weights.stat().st_ctime + 0.02, "the file system's clock advances")
    export(table, 299)
    assert str(weights) in warnings()[0]


@pytest.mark.parametrize(("source", "name"), [("digits", "1.wav"), ("images", "rows.pt"), ("images", "rows.npy")])
def test_change_in_the_directory_of_a_task_is_named(tmp_path, source, name):
    watch = DatasetWatch("rows", lambda: {"rows": Data(source, tmp_path)})
    with watch.reading():
        (tmp_path / name).touch()
    files = TaskFiles(watch, clock=lambda: 0.0)
    assert not files.check()

    (tmp_path / name).unlink()
    assert name in files.check()[0]


def test_directory_that_is_too_large_to_watch_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(task_files, "MAX_FILES", 1)
    (tmp_path / "1.wav").touch()
    (tmp_path / "2.wav").touch()
    assert TaskFiles(DatasetWatch("rows", lambda: {"rows": Data(path=tmp_path)})).check()
