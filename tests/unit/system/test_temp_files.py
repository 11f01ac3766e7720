"""Anonymous temporary files: readable while in use, and released afterwards."""

import errno
import os
from pathlib import Path

import pytest

from appliance.common.errors import DiskFullError, RemoteError, StateError
from appliance.common.ids import compute_digest
from appliance.federation.storage.models import ModelStore
from appliance.system import temp_files
from appliance.system.file_buffer import FileBuffer
from appliance.system.temp_files import SpoolFile


def spool(directory: Path, content: bytes):
    file = SpoolFile(directory)
    file.write(content)
    return file.buffer()


def test_spooled_buffer_reads_ranges_from_anonymous_file(tmp_path: Path) -> None:
    spooled = spool(tmp_path, b"0123456789")
    assert (len(spooled), spooled[:], spooled[3:5], spooled[4:4]) == (10, b"0123456789", b"34", b"")
    assert list(tmp_path.iterdir()) == []
    spooled.close()
    with pytest.raises(ValueError, match="closed"):
        spooled[0:1]
    spooled.close()


def test_spooled_buffer_closes_file_when_unreferenced(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    spooled = spool(tmp_path, b"content")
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


def test_read_of_truncated_file_raises_state_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"content")
    buffer = FileBuffer(os.open(tmp_path / "file", os.O_RDONLY), tmp_path)
    os.truncate(tmp_path / "file", 3)
    with pytest.raises(StateError, match="unexpected end"):
        buffer[:]


def test_file_that_cannot_fit_is_rejected_before_any_write(tmp_path: Path) -> None:
    models = ModelStore(tmp_path)
    for create in (models.open_incoming, lambda size: SpoolFile(tmp_path, size)):
        with pytest.raises(DiskFullError, match=r"1000 TB needed, .* more than is free"):
            create(10**15)
    assert list(tmp_path.iterdir()) == []


def test_file_written_out_of_order_is_stored_only_under_its_digest(tmp_path: Path) -> None:
    models, digest = ModelStore(tmp_path), compute_digest(b"0123456789")
    with models.open_incoming() as file, pytest.raises(RemoteError):  # noqa: PT012 - the file is open only in here
        file.write_at(4, b"456789")
        file.commit(digest)
    assert list(tmp_path.iterdir()) == []
    with models.open_incoming() as file:
        file.write_at(4, b"456789")
        file.write_at(0, b"0123")
        file.commit(digest)
    assert models.get(digest) == b"0123456789"


def test_large_model_is_verified_again_after_it_changes(tmp_path: Path) -> None:
    models = ModelStore(tmp_path)
    digest = models.put(bytes(17 * 2**20))
    assert len(models.require_file(digest, "it")) == 17 * 2**20
    with models.path(digest).open("r+b") as file:
        file.write(b"x")
    assert models.open(digest).damaged


def test_full_disk_and_missing_directory_raise_without_leaking_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(StateError, match="no such file"):
        spool(tmp_path / "none", b"content")

    def full(handle: int, content: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    file = SpoolFile(tmp_path)
    monkeypatch.setattr(temp_files, "write_fully", full)
    with pytest.raises(DiskFullError, match="the disk is full"):
        spool(tmp_path, b"content")
    with pytest.raises(DiskFullError, match="the disk is full"):
        file.write(b"content")
    del file
    assert len(os.listdir("/proc/self/fd")) == before
