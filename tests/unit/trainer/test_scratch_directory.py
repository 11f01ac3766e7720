"""The trainer removes only the files that it has unpacked."""

import errno
import os

import pytest

from appliance.common.ids import compute_digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.trainer.loading.scratch_directory import ScratchDirectory, remove_abandoned
from appliance.trainer.loading.workspace import SAVED_OUTPUT_FILE

BUNDLE = Bundle({"mine.py": "", "conf/settings.toml": "rate = 1"})


def start(folder):
    (folder / "weights").write_text("pinned")
    task = TaskSettings("mine:make", bundle=BUNDLE.digest, files={"weights": compute_digest(b"pinned")})
    scratch = ScratchDirectory(BUNDLE, task, folder, folder / "scratch")
    scratch.set_workspace(folder / "workspace")
    return scratch


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read(folder):
    files = [path for path in folder.rglob("*") if path.is_file() and path.name != SAVED_OUTPUT_FILE]
    return {str(path.relative_to(folder)): path.read_text() for path in files}


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_close_saves_only_new_and_changed_files(tmp_path, monkeypatch, has_hard_links):
    def fail(*_, **__):
        raise OSError(errno.EXDEV, "another file system")

    if not has_hard_links:
        monkeypatch.setattr(os, "link", fail)
    scratch = start(tmp_path)
    output = {"out/final.npy": "model", ".hidden": "state", "conf/settings.toml": "rate = 2"}
    write(scratch.code, {**output, "../results/log": "above", "__pycache__/mine.pyc": ""})
    write(scratch.temporary, {"update": ""})

    scratch.save_output()
    scratch.close()
    assert read(tmp_path / "workspace") == {**output, "results/log": "above"}
    assert not scratch.path.exists()


def test_close_overwrites_nothing_in_the_workspace(tmp_path):
    write(tmp_path / "workspace", {"out": "a file", "log/1": "in a directory"})
    for text in ("first", "second", "third"):
        scratch = start(tmp_path)
        write(scratch.code, {"model.pt": text, "out/rows": "rows", "log": "log"})
        scratch.close()

    assert read(tmp_path / "workspace") == {
        "model.1.pt": "first",
        "model.2.pt": "second",
        "model.pt": "third",
        "out": "a file",
        "out.1/rows": "rows",
        "log/1": "in a directory",
        "log.1": "log",
    }


def test_output_that_can_not_be_saved_stays_until_it_can(tmp_path):
    scratch = start(tmp_path)
    write(scratch.code, {"model.pt": "model"})
    (tmp_path / "workspace").touch()
    scratch.close()

    (tmp_path / "workspace").unlink()
    remove_abandoned(tmp_path / "scratch")
    assert read(tmp_path / "workspace") == {"model.pt": "model"}
    assert not scratch.path.exists()


def test_remove_abandoned_keeps_foreign_directories_and_those_in_use(tmp_path):
    scratch = start(tmp_path)
    write(tmp_path / "scratch", {"ours.py": "", "run-12345678/rows.csv": "", "run-newer/.p2pfl-node.json": "{}"})
    before = read(tmp_path / "scratch")
    remove_abandoned(tmp_path / "scratch")
    assert read(tmp_path / "scratch") == before
    scratch.close()


def test_programs_own_file_keeps_its_name_and_saved_links_keep_their_targets(tmp_path):
    write(tmp_path / "workspace", {"model.pt": "checkpoint"})
    scratch = start(tmp_path)
    write(scratch.code, {"model.pt": "export", "../runs/log": "log"})
    (scratch.code / "best.pt").symlink_to(scratch.code / "model.pt")
    (scratch.code / "latest").symlink_to("../runs")
    scratch.save_output()
    scratch.close()

    expected = {"model.pt": "checkpoint", "model.1.pt": "export", "best.pt": "export", "runs/log": "log"}
    assert read(tmp_path / "workspace") == expected
    assert (tmp_path / "workspace/latest/log").read_text() == "log"


def test_code_directory_that_became_a_link_is_not_saved(tmp_path):
    write(tmp_path / "other-dataset", {"rows.csv": "hidden"})
    scratch = start(tmp_path)
    scratch.code.rename(scratch.temporary / "moved")
    scratch.code.symlink_to(tmp_path / "other-dataset")

    scratch.close()

    assert not (tmp_path / "workspace" / "rows.csv").exists()


def test_abandoned_directory_is_not_saved_where_a_rewritten_manifest_says(tmp_path):
    scratch = start(tmp_path)
    write(scratch.code, {"ledger.json": "forged"})
    manifest = scratch.path / ".p2pfl-node.json"
    forged = manifest.read_text().replace("../workspace", "../privacy")
    manifest.unlink()
    manifest.write_text(forged)

    remove_abandoned(tmp_path / "scratch")

    assert not (tmp_path / "privacy").exists()
    scratch.close()
