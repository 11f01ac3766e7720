"""The launcher's checks of a request, and the mounts that it writes for a view."""

import os
import socket
from pathlib import Path

import pytest

from appliance.common.errors import OperatorError
from appliance.trainer.confinement import unit_messages
from appliance.trainer.confinement.launch_request import ViewEntry, list_entries
from appliance.trainer.confinement.view import Access
from appliance.trainer_jobs.launcher import receive_request
from appliance.trainer_jobs.view_mounts import ViewMounts

WORKSPACES = "/var/lib/p2pfl-trainer/programs"


def ask(trainer_dir, *, path="/srv/other", address="0" * 32, flags=os.O_WRONLY, proof=unit_messages.PROOF_FILE):
    for name in (unit_messages.PROOF_FILE, proof):
        (trainer_dir / name).parent.mkdir(exist_ok=True)
        (trainer_dir / name).touch()
    request = {"address": address, "entries": [{"path": path, "access": 0, "is_directory": True}], "watched": []}

    trainer, launcher = socket.socketpair()
    descriptor = os.open(trainer_dir / proof, flags)
    with trainer, launcher:
        unit_messages.send(trainer, request, [descriptor])
        os.close(descriptor)
        return receive_request(launcher, trainer_dir)


def test_request_of_the_trainer_is_accepted(tmp_path):
    assert ask(tmp_path).entries == [ViewEntry(path="/srv/other", access=Access.NONE, is_directory=True)]


@pytest.mark.parametrize(
    "change",
    [
        {"proof": "another"},
        {"flags": os.O_PATH | os.O_WRONLY},
        {"path": "/srv/../etc"},
        {"path": "relative"},
        {"address": "0" * 32 + "\nUser=root"},
    ],
    ids=["another file", "file that was not opened", "parent", "relative", "line break"],
)
def test_invalid_request_is_rejected(tmp_path, change):
    with pytest.raises((OperatorError, ValueError)):
        ask(tmp_path, **change)


def test_hidden_paths_get_empty_files_and_only_the_workspace_is_writable(tmp_path):
    entries = [
        ViewEntry(path="/srv/all/own/rows.csv", access=Access.FULL, is_directory=False),
        ViewEntry(path="/srv/all", access=Access.NONE, is_directory=True),
        ViewEntry(path=WORKSPACES, access=Access.NONE, is_directory=True),
        ViewEntry(path=f"{WORKSPACES}/own", access=Access.FULL, is_directory=True),
    ]

    mounts = ViewMounts(entries, tmp_path / "hidden")

    assert (mounts.sources[Path("/srv/all")] / "own/rows.csv").read_bytes() == b""
    assert os.listdir(mounts.sources[Path(WORKSPACES)]) == ["own"]
    writable = [line for line in mounts.settings.splitlines() if not line.startswith("BindReadOnlyPaths=")]
    assert writable == [f'BindPaths="{WORKSPACES}/own":"{WORKSPACES}/own"']


def test_path_with_a_line_break_is_not_mounted(tmp_path):
    with pytest.raises(OperatorError):
        ViewMounts([ViewEntry(path="/srv/a\nUser=root", access=Access.NONE, is_directory=True)], tmp_path / "hidden")


def test_only_changes_of_access_need_a_mount():
    view = {Path("/srv/other"): Access.NONE, Path("/srv/other/part"): Access.NONE, Path("/srv/own"): Access.FULL}

    assert [entry.path for entry in list_entries(view)] == ["/srv/other"]
