"""Study approvals: one file per study, bound to the study's digest."""

import errno
import functools
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.consent.approvals import APPROVALS_DIR, Approvals
from appliance.protocol.settings import Aggregation, Delivery, Rounds, TaskSettings, Training
from appliance.protocol.study import Study

STUDY = Study("loans", task=TaskSettings("tabular", data="loans", options={"label": "repaid"}))


@pytest.fixture
def approvals(tmp_path: Path) -> Approvals:
    return Approvals(tmp_path, "ask")


def test_study_is_approved_until_approval_is_removed(approvals: Approvals, tmp_path: Path) -> None:
    with pytest.raises(OperatorError, match=r"not approved .*loans.*study show loans.*study approve loans"):
        approvals.require(STUDY)
    approvals.remove(STUDY)  # removing a missing approval is not an error
    approvals.add(STUDY, "alice")
    approvals.require(STUDY)
    [file] = (tmp_path / APPROVALS_DIR).iterdir()
    assert file.name == STUDY.digest.removeprefix("sha256:")
    assert file.read_text().startswith("loans, approved by alice, 20")
    approvals.remove(STUDY)
    with pytest.raises(OperatorError):
        approvals.require(STUDY)


def test_retried_removal_syncs_again_after_fsync_failure(approvals: Approvals, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a refused study could train again after a power loss."""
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
def test_approval_does_not_cover_study_with_any_changed_setting(approvals: Approvals, change: dict[str, Any]) -> None:
    approvals.add(STUDY, "alice")
    with pytest.raises(OperatorError, match="not approved"):
        approvals.require(msgspec.structs.replace(STUDY, **change))


def test_accept_all_policy_needs_no_approval_file(tmp_path: Path) -> None:
    approvals = Approvals(tmp_path, "all")
    approvals.require(STUDY)
    approvals.add(STUDY, "alice")
    assert not any(tmp_path.iterdir())


def test_approval_is_world_readable_regardless_of_umask(approvals: Approvals, tmp_path: Path) -> None:
    before = os.umask(0o077)
    try:
        approvals.add(STUDY, "alice")
    finally:
        os.umask(before)
    [file] = (tmp_path / APPROVALS_DIR).iterdir()
    assert (file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (0o644, 0o755)


def test_unwritable_approvals_directory_raises_operator_error(approvals: Approvals, tmp_path: Path) -> None:
    (tmp_path / APPROVALS_DIR).write_text("a file in its place")  # unlike permissions, this also stops root
    with pytest.raises(OperatorError) as raised:
        approvals.add(STUDY, "alice")
    assert str(raised.value) == f"{tmp_path / APPROVALS_DIR} can't be changed: File exists"


def test_permission_error_suggests_sudo(approvals: Approvals, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(13, "Permission denied")

    approvals.add(STUDY, "alice")
    monkeypatch.setattr("os.unlink", refuse)
    monkeypatch.setattr("tempfile.mkstemp", refuse)
    for change in (functools.partial(approvals.add, approved_by="alice"), approvals.remove):
        with pytest.raises(OperatorError, match=r"Permission denied.*root.*sudo"):
            change(STUDY)


@pytest.mark.parametrize("revoke", [lambda each: each.remove(STUDY), lambda each: each.remove_named(STUDY.name)])
def test_each_allowed_difference_is_new_and_ends_with_the_approval(approvals: Approvals, revoke) -> None:
    approvals.add(STUDY, "alice")
    permissions = [approvals.read_allowed_difference(STUDY)]
    for _ in range(2):
        approvals.allow_difference(STUDY, "alice")
        permissions.append(approvals.read_allowed_difference(STUDY))
    assert not permissions[0]
    assert len(set(permissions)) == 3

    revoke(approvals)
    assert not approvals.read_allowed_difference(STUDY)
