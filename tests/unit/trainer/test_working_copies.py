"""A program's working directory has the pinned files while it runs, and keeps only what the program has written."""

import os

import pytest

from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.protocol.bundle import Bundle
from appliance.protocol.settings import TaskSettings
from appliance.trainer.loading.scratch_directory import ScratchDirectory, remove_abandoned

BUNDLE = Bundle({"train.py": "", "base/deep/config.yaml": "bundled"})
NAMES = ("model.pt", "base/deep/weights.pt")


@pytest.fixture
def unpack(tmp_path):
    for name in NAMES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("pinned")
    files = dict.fromkeys(NAMES, compute_digest(b"pinned"))
    task = TaskSettings("script", options={"script": "train.py"}, bundle=BUNDLE.digest, files=files)
    return lambda: ScratchDirectory(BUNDLE, task, tmp_path, tmp_path / "scratch")


def test_file_that_the_program_overwrites_is_its_output_and_the_other_copies_are_removed(unpack, tmp_path):
    workspace = tmp_path / "workspace"
    for expected in ("pinned", "trained"):
        scratch = unpack()
        scratch.set_workspace(workspace)
        assert [(workspace / name).read_text() for name in NAMES] == [expected, "pinned"]
        assert (workspace / "base/deep/config.yaml").read_text() == "bundled"
        (workspace / "model.pt").write_text("trained")
        scratch.close()
        assert [path.name for path in workspace.glob("[!.]*")] == ["model.pt"]
    assert (tmp_path / "model.pt").read_text() == "pinned"


def test_copies_of_a_killed_trainer_are_removed(unpack, tmp_path):
    scratch = unpack()
    scratch.set_workspace(tmp_path / "workspace")
    scratch._manifest_file.close()  # as the end of its process does
    remove_abandoned(tmp_path / "scratch")
    assert not list((tmp_path / "workspace").iterdir())


def test_nothing_is_copied_into_a_linked_directory(unpack, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "workspace").mkdir()
    (tmp_path / "workspace" / "base").symlink_to(tmp_path / "data")
    scratch = unpack()
    with pytest.raises(OperatorError, match="is a link"):
        scratch.set_workspace(tmp_path / "workspace")
    scratch.close()
    assert not list((tmp_path / "data").iterdir())


@pytest.mark.parametrize("is_replaced", [False, True])
def test_pinned_file_that_is_saved_beside_the_code_is_output_and_the_original_stays(unpack, tmp_path, is_replaced):
    workspace = tmp_path / "workspace"
    scratch = unpack()
    scratch.set_workspace(workspace)
    if is_replaced:
        (scratch.code / "model.pt").unlink()
    (scratch.code / "model.pt").write_text("trained")

    for save in (scratch.save_output, scratch.close):
        save()
        assert {path.name: path.read_text() for path in workspace.rglob("*.pt")} == {"model.pt": "trained"}
    assert (tmp_path / "model.pt").read_text() == "pinned"


def test_copy_from_a_backup_does_not_pass_for_output(unpack, tmp_path):
    workspace = tmp_path / "workspace"
    workspace.mkdir()
    (workspace / "model.pt").write_text("pinned")
    os.utime(workspace / "model.pt", (1, 1))

    scratch = unpack()
    scratch.set_workspace(workspace)
    (scratch.code / "model.pt").write_text("trained")
    scratch.close()
    assert {path.name: path.read_text() for path in workspace.rglob("*.pt")} == {"model.pt": "trained"}


def test_copy_of_a_pinned_tool_stays_executable(unpack, tmp_path):
    (tmp_path / "model.pt").chmod(0o555)
    scratch = unpack()
    scratch.set_workspace(tmp_path / "workspace")
    assert os.access(tmp_path / "workspace/model.pt", os.X_OK)
    assert not os.access(tmp_path / "workspace/base/deep/weights.pt", os.X_OK)
    scratch.close()


def start(unpack, tmp_path):
    scratch = unpack()
    scratch.set_workspace(tmp_path / "workspace", pinned_copy=tmp_path / "copy")
    return scratch


def inodes(*directories):
    return {(directory / "model.pt").stat().st_ino for directory in directories}


def test_every_start_uses_the_one_copy_of_the_study(unpack, tmp_path):
    start(unpack, tmp_path).close()
    with (tmp_path / "copy/model.pt").open() as first:  # open, so that no other file gets its inode
        scratch = start(unpack, tmp_path)
        assert inodes(scratch.code, tmp_path / "workspace") == {os.fstat(first.fileno()).st_ino} != inodes(tmp_path)
    scratch.close()
    assert not list((tmp_path / "workspace").iterdir())


def test_copy_from_a_backup_is_replaced_by_a_link(unpack, tmp_path):
    (tmp_path / "workspace").mkdir()
    (tmp_path / "workspace/model.pt").write_text("pinned")
    scratch = start(unpack, tmp_path)
    assert len(inodes(scratch.code, tmp_path / "workspace", tmp_path / "copy")) == 1
    scratch.close()


def test_copy_that_has_changed_with_its_size_and_time_is_made_again(unpack, tmp_path):
    start(unpack, tmp_path).close()
    copy = tmp_path / "copy/model.pt"
    before = copy.stat()
    copy.write_text("PINNED")
    os.utime(copy, ns=(before.st_atime_ns, before.st_mtime_ns))

    scratch = start(unpack, tmp_path)
    assert (scratch.code / "model.pt").read_text() == "pinned"
    scratch.close()


def test_write_without_copy_on_write_stays_output_and_the_next_start_has_the_original(unpack, tmp_path):
    scratch = start(unpack, tmp_path)
    (tmp_path / "workspace/model.pt").write_text("trained")
    scratch.close()

    scratch = start(unpack, tmp_path)
    assert (scratch.code / "model.pt").read_text() == (tmp_path / "model.pt").read_text() == "pinned"
    scratch.close()
    assert {path.name: path.read_text() for path in tmp_path.glob("workspace/*.pt")} == {"model.pt": "trained"}


def test_file_system_without_hard_links_gets_copies(unpack, tmp_path, monkeypatch):
    def link(*_, **__):
        raise PermissionError

    monkeypatch.setattr(os, "link", link)
    scratch = start(unpack, tmp_path)
    assert (tmp_path / "workspace/model.pt").read_text() == (scratch.code / "model.pt").read_text() == "pinned"
    scratch.close()
