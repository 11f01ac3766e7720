"""A large update is verified by a checksum, or by its SHA-256 if it was stored with that."""

from pathlib import Path

import pytest

from appliance.common.ids import Digest, compute_digest
from appliance.common.zero_copy import read_chunks
from appliance.federation.storage.models import SMALL_FILE_BYTES
from appliance.federation.storage.updates import PendingUpdate, UpdateStore
from appliance.system.checksummed import Absent

WEIGHTS = b"w" * (SMALL_FILE_BYTES + 1)
UPDATE = PendingUpdate(b"i" * 16, "digits", 7, compute_digest(b"base"), 12_000, b"counts")


def save_update(directory: Path, announced_size: int) -> Digest:
    store = UpdateStore(directory)
    name = store.weights.put_chunks(read_chunks(WEIGHTS), announced_size)
    store.save(UPDATE, name)
    return name


def test_update_with_checksum_opens_after_restart(tmp_path: Path) -> None:
    name = save_update(tmp_path, len(WEIGHTS))
    assert name != compute_digest(WEIGHTS)

    store = UpdateStore(tmp_path)
    assert store.load() == [UPDATE]
    assert store.weights.get(name) == WEIGHTS


def test_update_with_sha256_opens_as_release_0_8_has_stored_it(tmp_path: Path) -> None:
    name = save_update(tmp_path, announced_size=0)
    assert name == compute_digest(WEIGHTS)
    assert UpdateStore(tmp_path).load() == [UPDATE]


@pytest.mark.parametrize("damaged", [WEIGHTS[:-1] + b"x", WEIGHTS[:-1], WEIGHTS + b"\0"], ids=["byte", "cut", "longer"])
def test_damaged_update_is_never_returned(tmp_path: Path, damaged: bytes) -> None:
    name = save_update(tmp_path, len(WEIGHTS))
    store = UpdateStore(tmp_path)
    store.weights.path(name).write_bytes(damaged)

    absent = store.get(UPDATE.study)
    assert isinstance(absent, Absent)
    assert absent.damaged


def test_name_does_not_follow_from_content(tmp_path: Path) -> None:
    assert save_update(tmp_path / "a", len(WEIGHTS)) != save_update(tmp_path / "b", len(WEIGHTS))
