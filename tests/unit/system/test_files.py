"""Atomic, durable file operations: either the old or the new content, and no leftover temporary file."""

import errno
import os
import stat
from pathlib import Path

import pytest

from appliance.cluster.consensus.wal import ConsensusLog
from appliance.common.errors import StateError
from appliance.system.files import fsync_directory, remove_durably, replace_durably, write_atomically


@pytest.mark.skipif(os.geteuid() != 0, reason="chown requires root")
def test_file_written_by_root_gets_owner_of_directory(tmp_path: Path) -> None:
    """Otherwise the service could not read a key that the operator has renewed as root."""
    os.chown(tmp_path, 65534, 65533)
    write_atomically(tmp_path / "node.key", b"secret")
    info = (tmp_path / "node.key").stat()
    assert (info.st_uid, info.st_gid, stat.S_IMODE(info.st_mode)) == (65534, 65533, 0o600)


def test_write_replaces_file_with_requested_mode(tmp_path: Path) -> None:
    path = tmp_path / "state"
    write_atomically(path, b"old")
    write_atomically(path, b"new", mode=0o640)
    assert path.read_bytes() == b"new"
    assert stat.S_IMODE(path.stat().st_mode) == 0o640
    assert os.listdir(tmp_path) == ["state"]


def test_short_writes_are_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.write
    monkeypatch.setattr(os, "write", lambda handle, content: real(handle, bytes(content[:3])))
    write_atomically(tmp_path / "state", b"0123456789")
    assert (tmp_path / "state").read_bytes() == b"0123456789"


@pytest.mark.parametrize("step", ["write", "fsync", "replace"])
def test_full_disk_keeps_old_content_and_leaves_no_temp_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    path = tmp_path / "state"
    write_atomically(path, b"old")

    def fail(*_arguments: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, step, fail)
    with pytest.raises(StateError, match=r"write .*state: .*disk is full"):
        write_atomically(path, b"new")
    monkeypatch.undo()
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["state"]


def test_missing_directory_raises_state_error(tmp_path: Path) -> None:
    with pytest.raises(StateError, match="no such file"):
        write_atomically(tmp_path / "nowhere" / "state", b"")
    with pytest.raises(StateError, match="no such file"):
        fsync_directory(tmp_path / "nowhere")


def test_remove_ignores_missing_file(tmp_path: Path) -> None:
    path = tmp_path / "state"
    write_atomically(path, b"x")
    remove_durably(path)
    remove_durably(path)
    assert not path.exists()


def test_remove_rejects_directory(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    with pytest.raises(StateError, match="can't remove"):
        remove_durably(tmp_path / "folder")


def record_calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records every later call of fsync, replace and unlink."""
    calls: list[str] = []
    real_fsync, real_replace, real_unlink = os.fsync, os.replace, os.unlink

    def fsync(handle: int) -> None:
        calls.append("fsync of a directory" if stat.S_ISDIR(os.fstat(handle).st_mode) else "fsync of a file")
        real_fsync(handle)

    def replace(source: str, target: Path) -> None:
        calls.append("replace")
        real_replace(source, target)

    def unlink(path: Path) -> None:
        calls.append("unlink")
        real_unlink(path)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "replace", replace)
    monkeypatch.setattr(os, "unlink", unlink)
    return calls


def test_write_remove_and_replace_fsync_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = record_calls(monkeypatch)
    write_atomically(tmp_path / "state", b"x")
    assert calls == ["fsync of a file", "replace", "fsync of a directory"]
    calls.clear()
    remove_durably(tmp_path / "state")
    assert calls == ["unlink", "fsync of a directory"]
    (tmp_path / "next").write_bytes(b"y")
    calls.clear()
    replace_durably(tmp_path / "next", tmp_path / "state")
    assert calls == ["replace", "fsync of a directory"]
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("state", b"y")]


def test_replace_with_missing_source_raises_state_error(tmp_path: Path) -> None:
    with pytest.raises(StateError, match=r"can't replace .*state: no such file"):
        replace_durably(tmp_path / "next", tmp_path / "state")


def test_creating_log_fsyncs_file_and_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = record_calls(monkeypatch)
    with ConsensusLog(tmp_path / "consensus"):
        assert calls[-3:] == ["fsync of a file", "replace", "fsync of a directory"]


def test_write_without_overwrite_keeps_existing_file(tmp_path: Path) -> None:
    path = tmp_path / "export"
    write_atomically(path, b"first", overwrite=False)
    with pytest.raises(StateError, match=r"export: it already exists"):
        write_atomically(path, b"second", overwrite=False)
    assert path.read_bytes() == b"first"
    assert [entry.name for entry in tmp_path.iterdir()] == ["export"]
