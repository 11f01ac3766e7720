"""The checkpoint's file: durable, whole or dropped, never another's."""

from pathlib import Path

import pytest

from appliance.common.ids import compute_digest
from appliance.storage.checksummed import Absent, write_checksummed
from appliance.trainer.checkpoint import Checkpoint, CheckpointHeader, CheckpointStore, TrainingId

HEADER = CheckpointHeader(TrainingId(7, compute_digest(b"base"), compute_digest(b"origin")), 2, 31)
TENSORS = bytes(range(256)) * 9


def _kept(folder: Path) -> tuple[CheckpointStore, Path]:
    store = CheckpointStore(folder / "training")
    store.save(Checkpoint(HEADER, TENSORS))
    return store, folder / "training" / "checkpoint"


def test_what_was_put_comes_back_also_to_another_process(tmp_path: Path) -> None:
    _, file = _kept(tmp_path)
    assert CheckpointStore(tmp_path / "training").load() == Checkpoint(HEADER, TENSORS)
    assert (file.stat().st_mode & 0o777, [entry.name for entry in file.parent.iterdir()]) == (0o600, ["checkpoint"])


def test_the_newest_replaces_the_one_before_and_none_is_left_after_drop(tmp_path: Path) -> None:
    store, _ = _kept(tmp_path)
    newer = Checkpoint(CheckpointHeader(HEADER.training, 3, 0), b"")
    store.save(newer)
    assert store.load() == newer
    for _ in range(2):
        store.delete()
        assert store.load() == Absent("there is no checkpoint")


@pytest.mark.parametrize("at", [0, 9, 30, 60, 70, 100, -1])
def test_a_flipped_byte_is_found_and_the_file_set_aside(tmp_path: Path, at: int) -> None:
    store, file = _kept(tmp_path)
    content = bytearray(file.read_bytes())
    content[at] ^= 1
    file.write_bytes(content)
    found = store.load()
    assert isinstance(found, Absent)
    assert found.damaged
    assert found.reason.startswith(f"{file} is damaged; it is kept as checkpoint.unreadable; ")
    assert file.with_name("checkpoint.unreadable").read_bytes() == content
    assert not file.exists()
    assert store.load() == Absent("there is no checkpoint")


@pytest.mark.parametrize("magic", [b"p2pfl-node checkpoint 1\n", b"p2pfl-node checkpoint 2\n"])
def test_what_another_version_wrote_is_set_aside(tmp_path: Path, magic: bytes) -> None:
    """It has another first line, or a header that nobody here knows. The former ones stay too."""
    store, file = _kept(tmp_path)
    for number, name in enumerate(["checkpoint.unreadable", "checkpoint.unreadable-2"]):
        write_checksummed(file, magic, bytes([number]))
        content = file.read_bytes()
        found = store.load()
        assert isinstance(found, Absent)
        assert found.reason == (
            f"{file} can't be read by this version of p2pfl-node, though its checksum is right; it is kept as {name}"
        )
        assert file.with_name(name).read_bytes() == content
    store.save(Checkpoint(HEADER, TENSORS))
    assert store.load() == Checkpoint(HEADER, TENSORS)


def test_every_cut_is_found(tmp_path: Path) -> None:
    store, file = _kept(tmp_path)
    whole = file.read_bytes()
    for size in range(0, len(whole), 17):
        file.write_bytes(whole[:size])
        found = store.load()
        assert isinstance(found, Absent)
        assert found.damaged
