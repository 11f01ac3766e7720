"""What a site's operator has approved is a file of each study, and holds for that very study."""

import errno
import functools
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.common.settings import Aggregation, Delivery, Rounds, TaskSettings, Training
from appliance.common.study import Study
from appliance.trainer.approvals import APPROVALS_DIR, Approvals

STUDY = Study("loans", task=TaskSettings("tabular", data="loans", options={"label": "repaid"}))


@pytest.fixture
def approvals(tmp_path: Path) -> Approvals:
    return Approvals(tmp_path, "ask")


def test_a_study_is_approved_until_that_is_taken_back(approvals: Approvals, tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"not approved the study loans.*study show loans.*study approve loans"):
        approvals.require(STUDY)
    approvals.remove(STUDY)  # none is fine
    approvals.add(STUDY, "alice")
    approvals.require(STUDY)
    [file] = (tmp_path / APPROVALS_DIR).iterdir()
    assert file.name == STUDY.digest.removeprefix("sha256:")
    assert file.read_text().startswith("loans, approved by alice, 20")
    approvals.remove(STUDY)
    with pytest.raises(OperatorError):
        approvals.require(STUDY)


def test_a_removal_that_the_disk_did_not_take_is_made_durable_when_it_is_asked_for_again(
    approvals: Approvals, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a refused study would train again after a power loss."""
    approvals.add(STUDY, "alice")
    synced: list[int] = []

    def fsync(handle: int) -> None:
        synced.append(handle)
        if len(synced) == 1:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(OperatorError, match="Input/output error"):
        approvals.remove(STUDY)
    approvals.remove(STUDY)
    assert len(synced) == 2


@pytest.mark.parametrize(
    "change",
    [
        {"name": "loans2"},
        {"description": "harmless"},
        {"initial": "study:other"},
        {"task": msgspec.structs.replace(STUDY.task, data="patients")},
        {"task": msgspec.structs.replace(STUDY.task, code="sha256:" + "0" * 64)},
        {"task": msgspec.structs.replace(STUDY.task, options={"label": "name"})},
        {"training": Training(epochs=2)},
        {"rounds": Rounds(last=1)},
        {"aggregation": Aggregation(most_drop=0.2)},
        {"delivery": Delivery(window_s=0.0)},
    ],
)
def test_a_study_that_differs_in_one_setting_is_another_one(approvals: Approvals, change: dict[str, Any]) -> None:
    approvals.add(STUDY, "alice")
    with pytest.raises(OperatorError, match="has not approved the study"):
        approvals.require(msgspec.structs.replace(STUDY, **change))


def test_a_site_that_accepts_all_needs_no_file(tmp_path: Path) -> None:
    approvals = Approvals(tmp_path, "all")
    approvals.require(STUDY)
    approvals.add(STUDY, "alice")
    assert not any(tmp_path.iterdir())


def test_the_trainers_user_can_read_an_approval_whatever_the_umask_is(approvals: Approvals, tmp_path: Path) -> None:
    before = os.umask(0o077)
    try:
        approvals.add(STUDY, "alice")
    finally:
        os.umask(before)
    [file] = (tmp_path / APPROVALS_DIR).iterdir()
    assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o644, 0o755)


def test_a_folder_that_can_not_be_written_is_a_sentence(approvals: Approvals, tmp_path: Path) -> None:
    (tmp_path / APPROVALS_DIR).write_text("a file in its place")  # root may write to any folder, but not to this
    with pytest.raises(OperatorError) as refused:
        approvals.add(STUDY, "alice")
    assert str(refused.value) == f"{tmp_path / APPROVALS_DIR} can't be changed: File exists"


def test_without_permission_the_sentence_says_what_to_do(
    approvals: Approvals, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    approvals.add(STUDY, "alice")
    monkeypatch.setattr("os.unlink", refuse)
    monkeypatch.setattr("tempfile.mkstemp", refuse)
    for change in (functools.partial(approvals.add, approved_by="alice"), approvals.remove):
        with pytest.raises(
            OperatorError, match=r"can't be changed: Permission denied; only root may approve and refuse: sudo"
        ):
            change(STUDY)
