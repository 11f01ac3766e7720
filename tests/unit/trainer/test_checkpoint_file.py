"""The checkpoint file is durable, and is quarantined if it is corrupt or from another version."""

from pathlib import Path

import pytest

from appliance.common.ids import compute_digest
from appliance.system.checksummed import Absent, write_checksummed
from appliance.trainer.training.checkpoint import Checkpoint, CheckpointHeader, CheckpointStore, TrainingId

HEADER = CheckpointHeader(TrainingId(7, compute_digest(b"base"), compute_digest(b"origin")), 2, 31)
TENSORS = bytes(range(256)) * 9


def _store_with_checkpoint(directory: Path) -> tuple[CheckpointStore, Path]:
    store = CheckpointStore(directory / "training")
    store.save(HEADER, TENSORS)
    return store, directory / "training" / "checkpoint"


def test_checkpoint_survives_restart_and_is_owner_only(tmp_path: Path) -> None:
    _, file = _store_with_checkpoint(tmp_path)
    assert CheckpointStore(tmp_path / "training").load() == Checkpoint(HEADER, TENSORS)
    assert (file.stat().st_mode & 0o777, [entry.name for entry in file.parent.iterdir()]) == (0o600, ["checkpoint"])


def test_save_replaces_checkpoint_and_delete_removes_it(tmp_path: Path) -> None:
    store, _ = _store_with_checkpoint(tmp_path)
    newer = Checkpoint(CheckpointHeader(HEADER.training, 3, 0), b"")
    store.save(newer.header, newer.tensors)
    assert store.load() == newer
    for _ in range(2):
        store.delete()
        assert store.load() == Absent("there is no checkpoint")


@pytest.mark.parametrize("offset", [0, 9, 30, 60, 70, 100, -1])
def test_corrupt_checkpoint_is_quarantined(tmp_path: Path, offset: int) -> None:
    store, file = _store_with_checkpoint(tmp_path)
    content = bytearray(file.read_bytes())
    content[offset] ^= 1
    file.write_bytes(content)
    loaded = store.load()
    assert isinstance(loaded, Absent)
    assert loaded.damaged
    assert loaded.reason.startswith(f"{file} is corrupt; it was moved to checkpoint.unreadable; ")
    assert file.with_name("checkpoint.unreadable").read_bytes() == content
    assert not file.exists()
    assert store.load() == Absent("there is no checkpoint")


@pytest.mark.parametrize("magic", [b"p2pfl-node checkpoint 1\n", b"p2pfl-node checkpoint 2\n"])
def test_checkpoint_from_other_version_is_quarantined(tmp_path: Path, magic: bytes) -> None:
    """The file has a different magic line or an unknown header. Earlier quarantined files are kept."""
    store, file = _store_with_checkpoint(tmp_path)
    for number, name in enumerate(["checkpoint.unreadable", "checkpoint.unreadable-2"]):
        write_checksummed(file, magic, bytes([number]))
        content = file.read_bytes()
        loaded = store.load()
        assert isinstance(loaded, Absent)
        assert loaded.reason == (
            f"{file} has a valid checksum, but this version of p2pfl-node can't read it; it was moved to {name}"
        )
        assert file.with_name(name).read_bytes() == content
    store.save(HEADER, TENSORS)
    assert store.load() == Checkpoint(HEADER, TENSORS)


def test_truncated_checkpoint_is_detected(tmp_path: Path) -> None:
    store, file = _store_with_checkpoint(tmp_path)
    original = file.read_bytes()
    for size in range(0, len(original), 17):
        file.write_bytes(original[:size])
        loaded = store.load()
        assert isinstance(loaded, Absent)
        assert loaded.damaged
