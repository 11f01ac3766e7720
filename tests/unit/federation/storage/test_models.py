"""Stores for models, the pending update and the residual. Corrupt data is reported as such and never returned."""

import stat
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from appliance.common.errors import StateError
from appliance.common.ids import compute_digest
from appliance.common.zero_copy import CHUNK_BYTES
from appliance.federation.storage import verified_copies
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import PendingUpdate, Residual, ResidualStore, UpdateStore
from appliance.system.checksummed import Absent, write_checksummed
from tests.unit.federation.storage.models_helpers import save_update

UPDATE = PendingUpdate(
    b"i" * 16, "digits", 7, compute_digest(b"base"), 12_000, b"counts", weights=memoryview(b"weights" * 100)
)


def test_model_is_retrievable_by_digest_after_restart(tmp_path: Path) -> None:
    digest = ModelStore(tmp_path / "a" / "models").put(b"model")
    store = ModelStore(tmp_path / "a" / "models")
    assert digest == compute_digest(b"model")
    assert store.has(digest)
    assert store.get(digest) == b"model"
    assert store.digests() == {digest}


def test_files_are_owner_only(tmp_path: Path) -> None:
    ModelStore(tmp_path / "models").put(b"model")
    save_update(UpdateStore(tmp_path / "update"), UPDATE)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert len(files) == 3
    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}
    assert {stat.S_IMODE(path.parent.stat().st_mode) for path in files} == {0o700}


def test_putting_same_model_twice_writes_one_file_once(tmp_path: Path) -> None:
    store = ModelStore(tmp_path)
    assert store.put(b"model") == store.put(b"model")
    (file,) = tmp_path.iterdir()
    before = file.stat().st_ino
    store.put(b"model")
    assert file.stat().st_ino == before


def test_corrupt_model_is_removed_and_can_be_put_again(tmp_path: Path) -> None:
    store = ModelStore(tmp_path)
    digest = store.put(b"model")
    (file,) = tmp_path.iterdir()
    file.write_bytes(b"modeI")
    absent = store.get(digest)
    assert isinstance(absent, Absent)
    assert absent.damaged
    assert str(file) in absent.reason
    assert not store.has(digest)
    file.write_bytes(b"")
    store.put(b"model")
    assert store.get(digest) == b"model"


def test_files_of_a_round_are_hashed_once_however_often_they_are_opened(tmp_path: Path) -> None:
    store = ModelStore(tmp_path, keeps_copies=True)
    digests = [store.put(b"base model"), store.put(b"masked sum")]
    with mock.patch.object(verified_copies, "compute_digest", wraps=compute_digest) as hashes:
        for digest in 4 * digests:
            store.require_file(digest, "a model")
    assert hashes.call_count == 2


@pytest.mark.parametrize("ending", [b"modeI", b"mode", b"model and more"])
def test_damage_is_detected_right_after_a_verification(tmp_path: Path, ending: bytes) -> None:
    store = ModelStore(tmp_path, keeps_copies=True)
    digest = store.put(bytes(CHUNK_BYTES) + b"model")
    assert store.keep(digest)
    store.path(digest).write_bytes(bytes(CHUNK_BYTES) + ending)
    absent = store.open(digest)
    assert isinstance(absent, Absent)
    assert absent.damaged
    assert not store.has(digest)


def test_unknown_model_is_absent_but_not_corrupt(tmp_path: Path) -> None:
    store = ModelStore(tmp_path)
    absent = store.get(compute_digest(b"other"))
    assert isinstance(absent, Absent)
    assert not absent.damaged
    assert not store.has(compute_digest(b"other"))


def test_delete_marked_removes_only_marked_models(tmp_path: Path) -> None:
    store = ModelStore(tmp_path)
    digests = [store.put(bytes([number])) for number in range(4)]
    (tmp_path / "notes.txt").write_text("mine")
    store.mark_for_deletion({digests[1], compute_digest(b"never seen")})
    assert store.has(digests[1])
    store.delete_marked()
    assert store.digests() == {digests[0], *digests[2:]}
    assert (tmp_path / "notes.txt").exists()


@pytest.mark.parametrize("digest", ["", "sha256:", "sha256:../../etc/passwd", "sha256:" + "A" * 64, "x" * 64])
def test_invalid_digest_is_never_used_as_path(tmp_path: Path, digest: str) -> None:
    with pytest.raises(ValueError, match="not a digest"):
        ModelStore(tmp_path).get(digest)


def test_leftover_temp_files_are_removed_on_open(tmp_path: Path) -> None:
    (tmp_path / ".abc.safetensors.x1y2z3_4.tmp").write_bytes(b"half")
    ModelStore(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_directory_creation_error_names_path(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    for store in (ModelStore, UpdateStore, ResidualStore):
        with pytest.raises(StateError, match=str(tmp_path / "file" / "models")):
            store(tmp_path / "file" / "models")


def test_read_error_names_file(tmp_path: Path) -> None:
    store = ModelStore(tmp_path)
    (tmp_path / ("0" * 64 + ".safetensors")).mkdir()
    with pytest.raises(StateError, match="0000"):
        store.get("sha256:" + "0" * 64)


def test_latest_pending_update_survives_restart(tmp_path: Path) -> None:
    store = UpdateStore(tmp_path)
    save_update(store, msgspec.structs.replace(UPDATE, round=6))
    save_update(store, UPDATE)
    assert UpdateStore(tmp_path).get(UPDATE.study) == UPDATE


def test_pending_update_is_loaded_without_weights_that_its_record_contains(tmp_path: Path) -> None:
    store = UpdateStore(tmp_path)
    record = {"update": UPDATE, "weights": store.weights.put(b"weights")}
    write_checksummed(tmp_path / "update", b"p2pfl-node kept update 2\n", msgspec.msgpack.encode(record))

    [loaded] = store.load()
    assert bytes(loaded.weights) == b""


def test_discarding_an_earlier_update_keeps_the_pending_one(tmp_path: Path) -> None:
    store = UpdateStore(tmp_path)
    save_update(store, UPDATE)
    store.discard(b"e" * 16)
    assert store.get(UPDATE.study) == UPDATE


def test_no_pending_update_initially_or_after_discarding_it(tmp_path: Path) -> None:
    store = UpdateStore(tmp_path)
    assert store.get(UPDATE.study) == Absent("there is no pending update")
    save_update(store, UPDATE)
    store.discard(UPDATE.update_id)
    store.discard(UPDATE.update_id)
    assert store.get(UPDATE.study) == Absent("there is no pending update")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("offset", [0, 24, 25, 56, 57, 100, -1])
def test_update_with_flipped_bit_is_quarantined(tmp_path: Path, offset: int, caplog) -> None:
    store = UpdateStore(tmp_path)
    save_update(store, UPDATE)
    file = tmp_path / "update"
    content = bytearray(file.read_bytes())
    content[offset] ^= 1
    file.write_bytes(content)
    _assert_reported_corrupt_once(store, file, caplog)


@pytest.mark.parametrize("length", [0, 1, 25, 57, 100])
def test_truncated_update_is_quarantined(tmp_path: Path, length: int, caplog) -> None:
    store = UpdateStore(tmp_path)
    save_update(store, UPDATE)
    file = tmp_path / "update"
    file.write_bytes(file.read_bytes()[:length])
    _assert_reported_corrupt_once(store, file, caplog)


def test_update_with_valid_checksum_but_invalid_schema_is_quarantined(tmp_path: Path, caplog) -> None:
    store = UpdateStore(tmp_path)
    save_update(store, msgspec.structs.replace(UPDATE, update_id=b"short"))
    file = tmp_path / "update"
    _assert_reported_corrupt_once(store, file, caplog)


@pytest.mark.parametrize("content", [b"", b"other weights"])
def test_corrupt_weights_invalidate_pending_update(tmp_path: Path, content: bytes, caplog) -> None:
    store = UpdateStore(tmp_path)
    save_update(store, UPDATE)
    (file,) = tmp_path.glob("*.safetensors")
    file.write_bytes(content)
    _assert_reported_corrupt_once(store, file, caplog)


def test_update_from_other_version_is_quarantined_with_its_weights(tmp_path: Path) -> None:
    """After reinstalling that version, an operator can rename both files back, so that no training is lost."""
    store = UpdateStore(tmp_path)
    save_update(store, UPDATE)
    write_checksummed(tmp_path / "update", b"p2pfl-node kept update 3\n", b"unknown format")
    assert isinstance(store.get(UPDATE.study), Absent)
    save_update(store, msgspec.structs.replace(UPDATE, round=8, weights=memoryview(b"others")))
    store.discard(UPDATE.update_id)
    weights = UPDATE.weights
    assert {path.name for path in tmp_path.iterdir()} == {
        "update.unreadable",
        f"{compute_digest(weights).removeprefix('sha256:')}.safetensors.unreadable",
    }


def test_uncommitted_weights_leave_no_file(tmp_path: Path) -> None:
    store = UpdateStore(tmp_path)
    with store.weights.open_incoming() as incoming:
        incoming.write(b"half")
        assert bytes(incoming.content()) == b"half"
    assert list(tmp_path.iterdir()) == []


def _assert_reported_corrupt_once(store: UpdateStore, file: Path, caplog) -> None:
    absent = store.get(UPDATE.study)
    assert isinstance(absent, Absent)
    assert str(file) in caplog.text
    assert not file.exists()
    assert not file.with_name("update").exists()
    assert store.get(UPDATE.study) == Absent("there is no pending update")


def test_each_study_keeps_its_update_even_if_that_of_another_is_corrupt(tmp_path: Path) -> None:
    store = UpdateStore(tmp_path)
    same_weights = msgspec.structs.replace(UPDATE, study="second", update_id=b"2" * 16)
    other = msgspec.structs.replace(UPDATE, study="third", update_id=b"3" * 16, weights=memoryview(b"others"))
    for update in (UPDATE, same_weights, other):
        save_update(store, update)
    store.discard(same_weights.update_id)
    assert store.get(UPDATE.study) == UPDATE

    (tmp_path / "update").write_bytes(b"corrupt")
    assert [update.study for update in UpdateStore(tmp_path).load()] == ["third"]
    assert store.get("third") == other


@pytest.mark.parametrize("uploaded", [bytes(UPDATE.weights), b"other weights"], ids=["equal", "different"])
def test_unsaved_upload_outlasts_the_update_of_another_study(tmp_path: Path, uploaded: bytes) -> None:
    store = UpdateStore(tmp_path)
    digest = store.weights.put(uploaded)

    save_update(store, UPDATE)
    store.discard(UPDATE.update_id)
    store.discard_weights(store.weights.put(uploaded))
    assert store.weights.digests() == {digest}


def test_abandoned_upload_is_removed_by_the_next_save(tmp_path: Path) -> None:
    store = UpdateStore(tmp_path)
    store.weights.put(b"abandoned")
    kept = store.weights.put(b"kept")

    store.abandon_uploads(keep=[kept])
    save_update(store, UPDATE)
    assert store.weights.digests() == {kept, compute_digest(UPDATE.weights)}


def test_each_unfinished_study_keeps_its_residual(tmp_path: Path) -> None:
    store = ResidualStore(tmp_path)
    other = msgspec.structs.replace(RESIDUAL, study="other.v2", update_id=b"o" * 16)
    store.put_next(RESIDUAL)
    store.put_next(other)
    for residual in (RESIDUAL, other):
        store.resolve_next(residual.update_id, residual.key_id)

    store.retain(["digits", "other.v2"])
    assert (store.get("digits"), store.get("other.v2")) == (RESIDUAL, other)
    store.retain(["digits"])
    assert (store.get("digits"), store.get("other.v2")) == (RESIDUAL, None)


def test_residuals_under_their_earlier_names_are_used(tmp_path: Path) -> None:
    tentative = msgspec.structs.replace(RESIDUAL, update_id=b"n" * 16)
    waiting = msgspec.structs.replace(RESIDUAL, study="other")
    for name, residual in {"residual": RESIDUAL, "residual.next": tentative, "residual-other": waiting}.items():
        write_checksummed(tmp_path / name, b"p2pfl-node residual 1\n", msgspec.msgpack.encode(residual))

    store = ResidualStore(tmp_path)
    assert (store.get("digits"), store.get("other")) == (RESIDUAL, waiting)
    store.resolve_next(tentative.update_id, tentative.key_id)
    assert ResidualStore(tmp_path).get("digits") == tentative


@pytest.mark.parametrize("name", ["residual", "residual-other", "other.residual", "other.residual-next"])
def test_unreadable_residual_is_never_removed(tmp_path: Path, name: str) -> None:
    store = ResidualStore(tmp_path)
    (tmp_path / name).write_bytes(b"rubbish")

    store.retain([])
    for _ in range(2):
        ResidualStore(tmp_path).retain([])
    assert [path.name for path in tmp_path.iterdir()] == [f"{name}.unreadable"]


def test_put_cancels_pending_deletion(tmp_path: Path) -> None:
    """An old model marked for deletion becomes a rollback target, and the node has acknowledged it (invariant 3)."""
    store = ModelStore(tmp_path / "models")
    old, older = store.put(b"old"), store.put(b"older")
    store.mark_for_deletion({old, older})
    store.put(b"old")
    store.delete_marked()
    assert store.digests() == {old}
    store.delete_marked()
    assert store.digests() == {old}


RESIDUAL = Residual(b"i" * 16, "digits", b"k" * 32, memoryview(b"weights" * 100))


def test_residual_takes_effect_only_after_its_update_is_aggregated(tmp_path: Path) -> None:
    store = ResidualStore(tmp_path)
    store.put_next(RESIDUAL)
    assert ResidualStore(tmp_path).get("digits") is None
    store.resolve_next(RESIDUAL.update_id, RESIDUAL.key_id)
    assert ResidualStore(tmp_path).get("digits") == RESIDUAL
    store.resolve_next(RESIDUAL.update_id, RESIDUAL.key_id)
    store.resolve_next(RESIDUAL.update_id, b"")
    assert store.get("digits") == RESIDUAL, "resolving again changes nothing"
    store.clear("digits")
    assert store.get("digits") is None
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("update_id", "key_id"), [(RESIDUAL.update_id, b"l" * 32), (RESIDUAL.update_id, b"")])
def test_residual_of_unaggregated_update_is_discarded(tmp_path: Path, update_id: bytes, key_id: bytes) -> None:
    store = ResidualStore(tmp_path)
    store.put_next(RESIDUAL)
    store.resolve_next(RESIDUAL.update_id, RESIDUAL.key_id)
    store.put_next(msgspec.structs.replace(RESIDUAL, weights=b"next"))
    store.resolve_next(update_id, key_id)
    store.resolve_next(RESIDUAL.update_id, RESIDUAL.key_id)
    assert store.get("digits") == RESIDUAL


def test_residual_from_other_version_is_quarantined(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ResidualStore(tmp_path)
    write_checksummed(tmp_path / "digits.residual-next", b"p2pfl-node residual 2\n", b"unknown format")
    store = ResidualStore(tmp_path)
    store.put_next(RESIDUAL)
    store.resolve_next(RESIDUAL.update_id, RESIDUAL.key_id)
    assert {path.name for path in tmp_path.iterdir()} == {"digits.residual", "digits.residual-next.unreadable"}
    assert "moved to digits.residual-next.unreadable" in caplog.text


@pytest.mark.parametrize("offset", [0, 21, 22, 53, 54, 100, -1])
def test_residual_with_flipped_bit_is_quarantined(tmp_path: Path, offset: int) -> None:
    store = ResidualStore(tmp_path)
    store.put_next(RESIDUAL)
    content = bytearray((tmp_path / "digits.residual-next").read_bytes())
    content[offset] ^= 1
    (tmp_path / "digits.residual-next").write_bytes(content)
    (tmp_path / "digits.residual").write_bytes(content)
    store.resolve_next(RESIDUAL.update_id, RESIDUAL.key_id)
    assert store.get("digits") is None
    assert {path.name for path in tmp_path.iterdir()} == {
        "digits.residual.unreadable",
        "digits.residual-next.unreadable",
    }
