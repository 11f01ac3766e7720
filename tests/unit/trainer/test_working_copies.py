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
        assert [path.name for path in workspace.iterdir()] == ["model.pt"]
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
