"""Changed files and settings are noticed, and unfinished exports are not read."""

import os
import subprocess

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.config.config import load
from appliance.protocol.settings import Data
from appliance.site.client import SOCKET
from appliance.trainer.datasets.file_snapshot import take_snapshot
from appliance.trainer.process import dataset_watch
from appliance.trainer.process.data_settings import DataSettings
from appliance.trainer.process.dataset_record import count_revisions
from appliance.trainer.process.dataset_watch import ChangedDuringReadError, DatasetWatch
from tests.end_to_end.process.waiting import until
from tests.unit.config.config_helpers import MINIMAL_CONFIG

FILES = ("train/cat/1.png", "test/cat/1.png", "labels.csv")


class Site:
    def __init__(self, root):
        for name in FILES:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text("old")
        self.now = 0.0
        self.reports = []
        data = Data("images", root / "train", root / "test", labels=root / "labels.csv")
        self.watch = DatasetWatch("rows", lambda: {"rows": data}, lambda: self.now)

    def wait(self, meanwhile=lambda: None):
        def sleep(_):
            self.now += 4
            meanwhile()

        self.watch.wait_for_export(self.reports.append, sleep)


def overwrite_with_same_size_and_time(path):
    before = path.stat()

    def write():
        path.write_text("new")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        return path.stat().st_ctime_ns != before.st_ctime_ns

    until(write, "the file system's clock advances")


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("change", [os.unlink, overwrite_with_same_size_and_time])
def test_change_of_any_file_is_noticed(tmp_path, name, change):
    site = Site(tmp_path)
    (tmp_path / "train" / ".DS_Store").touch()
    (tmp_path / "train" / "loop").symlink_to(tmp_path)
    assert not site.watch.has_changed()

    change(tmp_path / name)
    assert site.watch.has_changed()


def test_replaced_link_is_noticed(tmp_path):
    Site(tmp_path)
    link = tmp_path / "current"
    link.symlink_to("train")
    before = take_snapshot([link])
    link.unlink()
    link.symlink_to("test")
    assert take_snapshot([link]) != before


def test_old_files_are_read_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(dataset_watch, "MIN_AGE_S", 1e-6)
    site = Site(tmp_path)
    site.wait()
    assert site.now == 0


def test_growing_file_is_awaited_visibly(tmp_path):
    site = Site(tmp_path)

    def grow():
        if site.now <= 20:
            (tmp_path / "labels.csv").write_text("x" * int(site.now))

    site.wait(grow)
    assert site.now >= 20 + dataset_watch.QUIET_S
    assert site.reports[-2]
    assert not site.reports[-1]
    assert not site.watch.has_changed()


def test_abandoned_spark_export_ends_the_wait_with_an_error(tmp_path):
    site = Site(tmp_path)
    (tmp_path / "train" / "_temporary").mkdir()
    with pytest.raises(OperatorError, match="_temporary"):
        site.wait()


def test_file_that_is_open_for_writing_is_unfinished(tmp_path):
    site = Site(tmp_path)
    site.wait()
    with (tmp_path / "labels.csv").open("a") as file, subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file):
        assert "labels.csv" in site.watch.find_unfinished_export()
    assert not site.watch.find_unfinished_export()


def test_change_during_a_read_voids_it(tmp_path):
    watch = Site(tmp_path).watch
    with pytest.raises(ChangedDuringReadError), watch.reading():
        (tmp_path / "train/cat/2.png").touch()
    with watch.reading(allows_new_files=True):
        (tmp_path / "train/cat/3.png").touch()
    with pytest.raises(ChangedDuringReadError), watch.reading(allows_new_files=True):
        (tmp_path / "train/cat/1.png").unlink()


def test_only_other_content_is_a_revision(tmp_path):
    revisions = []
    for index, content in enumerate("aab"):
        path = tmp_path / f"{index}.csv"
        path.write_text(content)
        arguments = (tmp_path, "rows", Data("table", path), take_snapshot([path]))
        revisions.append(count_revisions(*arguments))
    assert revisions == [0, 0, 1]


def test_declaring_the_encoding_is_no_revision(tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text("a")
    for data in (Data("table", path), Data("table", path, encoding="cp1252")):
        assert count_revisions(tmp_path, "rows", data, take_snapshot([path])) == 0


def test_edited_settings_apply_only_after_a_reload(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text(MINIMAL_CONFIG)
    (tmp_path / "site").mkdir()
    (tmp_path / SOCKET).touch()
    settings = DataSettings(file, replace(load(file), state=tmp_path))

    file.write_text(MINIMAL_CONFIG + "\n[data.new]\n")
    os.utime(tmp_path / "site", (2, 2))
    assert "new" not in settings.read()
    os.utime(tmp_path / SOCKET, (1, 1))
    assert "new" in settings.read()
