"""Anonymous temporary files: readable while in use, and released afterwards."""

import errno
import os
from pathlib import Path

import pytest

from appliance.common.errors import DiskFullError, StateError
from appliance.storage import temp_files
from appliance.storage.temp_files import SpooledBuffer, SpoolFile


def test_spooled_buffer_reads_ranges_from_anonymous_file(tmp_path: Path) -> None:
    spooled = SpooledBuffer(tmp_path, b"0123456789")
    assert (spooled.size, spooled.read(0, 10), spooled.read(3, 5), spooled.read(4, 4)) == (
        10,
        b"0123456789",
        b"34",
        b"",
    )
    assert list(tmp_path.iterdir()) == []
    spooled.close()
    with pytest.raises(ValueError, match="closed"):
        spooled.read(0, 1)
    spooled.close()


def test_spooled_buffer_closes_file_when_unreferenced(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    spooled = SpooledBuffer(tmp_path, b"content")
    assert len(os.listdir("/proc/self/fd")) == before + 1
    del spooled
    assert len(os.listdir("/proc/self/fd")) == before


def test_spool_file_content_lives_until_last_view_is_released(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    file = SpoolFile(tmp_path)
    for part in (b"0123", b"", b"456789"):
        file.write(part)
    view = file.content()[2:5]
    del file
    assert bytes(view) == b"234"
    assert view.readonly
    assert list(tmp_path.iterdir()) == []
    del view
    assert len(os.listdir("/proc/self/fd")) == before
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_read_past_end_of_file_raises_state_error(tmp_path: Path) -> None:
    spooled = SpooledBuffer(tmp_path, b"content")
    with pytest.raises(StateError, match="unexpected end"):
        spooled.read(0, 8)


def test_full_disk_and_missing_directory_raise_without_leaking_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(StateError, match="no such file"):
        SpooledBuffer(tmp_path / "none", b"content")

    def full(handle: int, content: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    file = SpoolFile(tmp_path)
    monkeypatch.setattr(temp_files, "write_fully", full)
    with pytest.raises(DiskFullError, match="the disk is full"):
        SpooledBuffer(tmp_path, b"content")
    with pytest.raises(DiskFullError, match="the disk is full"):
        file.write(b"content")
    del file
    assert len(os.listdir("/proc/self/fd")) == before
