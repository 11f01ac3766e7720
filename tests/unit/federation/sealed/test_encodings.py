"""Compressed updates between participant and aggregator, and the error feedback residual."""

import itertools
import logging
import re
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec
import numpy as np
import pytest

from appliance.aggregation.serialization import Array, parse, serialize
from appliance.common.errors import ApplianceError, StateError
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.runtime.job_dependencies import KeyPool
from appliance.federation.sealed.actions import UpdateDecrypted
from appliance.federation.sealed.participant_jobs import OpenedReceipt
from appliance.federation.sealed.update_compression import UpdateEncoder
from appliance.federation.storage import updates
from appliance.federation.storage.updates import PendingUpdate, Residual
from appliance.protocol.messages import EnvelopeMessage
from appliance.protocol.model_metadata import Encoding, TensorLayout
from appliance.protocol.settings import Aggregation, Delivery
from appliance.system import checksummed, files
from appliance.system.checksummed import Absent
from tests.unit.aggregation.layouts import materialize
from tests.unit.federation.sealed.jobs_helpers import Pair, modified_base, run_round

pytestmark = pytest.mark.slow


def send_update(pair: Pair, update: FinishedUpdate) -> dict[str, Array]:
    """Deliver an update that must be accepted; return the tensors that the strategy receives."""
    decrypted = pair.deliver(update)
    assert decrypted.rejection == ""
    stored = pair.leader.sealed._decrypted[decrypted.handle].stored
    assert stored is not None
    arrays = materialize(stored[1], pair.layout)
    pair.leader.sealed.add_update(decrypted.handle)
    receipt = pair.open_reply(pair.leader.sealed.seal_receipt(decrypted.handle, accepted=True, reason=""))
    assert isinstance(receipt, OpenedReceipt)
    return arrays


def arrays_equal(one: Mapping[str, Array], other: Mapping[str, Array]) -> bool:
    return all(one[name].tobytes() == other[name].tobytes() for name in one)


def stored_residual(pair: Pair) -> dict[str, Array] | None:
    """Return the residual on the participant's disk."""
    residual = pair.residuals.get(pair.study.name)
    return None if residual is None else dict(parse(residual.weights, pair.layout))


@pytest.fixture
def int8(tmp_path: Path, keys: KeyPool) -> Pair:
    pair = Pair(tmp_path, keys, encoding="int8")
    pair.fetch_base()
    pair.start_round()
    return pair


def pending_update(pair: Pair) -> FinishedUpdate:
    """Store a pending update whose delta int8 can't represent exactly."""
    rng = np.random.default_rng(0)
    return pair.save_update(
        modified_base(pair, lambda array: array + rng.uniform(-1, 1, array.shape).astype(np.float32))
    )


def test_compressed_update_is_decoded_and_residual_is_stored(int8: Pair) -> None:
    update = pending_update(int8)
    arrays = send_update(int8, update)
    stored = int8.updates.get(int8.study.name)
    assert isinstance(stored, PendingUpdate)
    exact = parse(stored.weights, int8.layout)
    assert all(0 < np.abs(arrays[name] - exact[name]).max() <= 1.01 / 254 for name in exact)
    assert stored_residual(int8) is None, "the residual takes effect only when the round is committed"
    int8.participant.discard_update(update.update_id, int8.announcement.key_id, ["digits"])
    residual = stored_residual(int8)
    assert residual is not None
    assert all(np.allclose(arrays[name] + residual[name], exact[name], atol=1e-6) for name in exact)


def test_next_update_includes_previous_residual(int8: Pair) -> None:
    update = pending_update(int8)
    first = send_update(int8, update)
    int8.participant.discard_update(update.update_id, int8.announcement.key_id, ["digits"])
    int8.start_round()
    again = send_update(int8, pending_update(int8))
    assert not arrays_equal(first, again)
    exact = parse(modified_base(int8, lambda array: array), int8.layout)
    both = {name: first[name].astype(np.float64) + again[name] - 2.0 * exact[name] for name in exact}
    rng = np.random.default_rng(0)
    expected = {name: 2.0 * rng.uniform(-1, 1, array.shape) for name, array in exact.items()}
    worst = max(float(np.abs(both[name] - expected[name]).max()) for name in both)
    assert worst <= 1.03 / 254, "the error does not accumulate over two rounds"


@pytest.mark.parametrize(
    ("accepted", "key_id"),
    [
        pytest.param(False, None, id="rejected"),
        pytest.param(True, b"another key", id="round reopened without it"),
        pytest.param(True, b"", id="outcome unknown"),
    ],
)
def test_update_that_was_not_aggregated_leaves_no_residual(int8: Pair, accepted: bool, key_id: bytes | None) -> None:
    update = pending_update(int8)
    decrypted = int8.deliver(update)
    int8.open_reply(int8.leader.sealed.seal_receipt(decrypted.handle, accepted=accepted, reason=""))
    int8.participant.discard_update(
        update.update_id, int8.announcement.key_id if key_id is None else key_id, ["digits"]
    )
    assert stored_residual(int8) is None
    assert isinstance(int8.updates.get(int8.study.name), Absent)


def test_new_leader_receives_same_quantized_values(int8: Pair) -> None:
    """The pending update is stored uncompressed, so sending it to one leader does not affect what the next gets."""
    previous = pending_update(int8)
    send_update(int8, previous)
    int8.participant.discard_update(previous.update_id, int8.announcement.key_id, ["digits"])
    int8.start_round()
    update = pending_update(int8)
    first = send_update(int8, update)
    int8.participant = int8.new_participant_jobs()
    int8.announce(2)
    int8.start_round(term=2)
    assert arrays_equal(send_update(int8, update), first)


def test_residual_is_not_carried_into_other_study(int8: Pair) -> None:
    """Another study may use the same network with different data and approvals."""
    clean = send_update(int8, previous := pending_update(int8))
    int8.participant.discard_update(previous.update_id, int8.announcement.key_id, ["digits"])
    assert stored_residual(int8) is not None
    int8.study = msgspec.structs.replace(int8.study, name="other")
    int8.start_round()
    assert arrays_equal(send_update(int8, pending_update(int8)), clean)
    assert stored_residual(int8) is None


@pytest.mark.parametrize("crash_at", [1, 2, 3])
def test_crash_at_any_write_leaves_old_or_new_residual(
    int8: Pair, monkeypatch: pytest.MonkeyPatch, crash_at: int
) -> None:
    previous = pending_update(int8)
    send_update(int8, previous)
    int8.participant.discard_update(previous.update_id, int8.announcement.key_id, ["digits"])
    before = stored_residual(int8)
    int8.start_round()
    update = pending_update(int8)
    writes = itertools.count(1)

    def crashing(call: Callable[..., object]) -> Callable[..., object]:
        def write(*arguments: object) -> object:
            if next(writes) == crash_at:
                raise KeyboardInterrupt
            return call(*arguments)

        return write

    def finish_round() -> None:
        send_update(int8, update)
        int8.participant.discard_update(update.update_id, int8.announcement.key_id, ["digits"])

    with monkeypatch.context() as patched:
        for module, name in (
            (checksummed, "write_atomically"),
            (updates, "replace_durably"),
            (updates, "remove"),
        ):
            patched.setattr(module, name, crashing(getattr(files, name)))
        with pytest.raises(KeyboardInterrupt):
            finish_round()
    int8.participant = int8.new_participant_jobs()
    assert isinstance(int8.updates.get(int8.study.name), PendingUpdate), (
        "so the core discards it again when the commit is replayed"
    )
    for _ in range(2):
        int8.participant.discard_update(update.update_id, int8.announcement.key_id, ["digits"])
        residual = stored_residual(int8)
        assert residual is not None
        assert before is not None
        assert arrays_equal(residual, before) is (crash_at == 1), (
            "only a crash at the first write is like a lost receipt"
        )


def test_interrupted_exchanges_of_two_studies_leave_the_residuals_that_each_has_alone(int8: Pair) -> None:
    update = pending_update(int8)
    send_update(int8, update)
    key_id = int8.announcement.key_id
    int8.participant.discard_update(update.update_id, key_id, ["digits"])
    alone = stored_residual(int8)

    encoder = UpdateEncoder(int8.models, int8.residuals)
    pending_update(int8)
    ids = {"first": b"1" * 16, "second": b"2" * 16}
    for name, update_id in ids.items():
        pending = msgspec.structs.replace(int8.updates.get("digits"), study=name, update_id=update_id)
        encoder.encode(pending, "int8", int8.announcement)
    for update_id in ids.values():
        encoder.stage_residual(update_id, key_id)
    for update_id in ids.values():
        encoder.commit_residual(update_id, key_id)

    for name in ids:
        assert arrays_equal(parse(int8.residuals.get(name).weights, int8.layout), alone)


def corrupt_residual_file(pair: Pair) -> None:
    (pair.directory / "digits.residual").write_bytes(b"rubbish")


@pytest.mark.parametrize(
    ("damage", "logged"),
    [
        (corrupt_residual_file, "is corrupt"),
        (lambda pair: put_residual(pair, b"no model"), "residual: not a safetensors"),
        (lambda pair: put_residual(pair, modified_base(pair, lambda array: array * np.float32(np.nan))), "not finite"),
        (lambda pair: put_residual(pair, other_layout()), "residual: the model"),
    ],
)
def test_unusable_residual_is_logged_and_dropped_and_update_is_accepted(
    int8: Pair, caplog: pytest.LogCaptureFixture, damage: Callable[[Pair], object], logged: str
) -> None:
    caplog.set_level(logging.INFO)
    update = pending_update(int8)
    clean = send_update(int8, update)
    damage(int8)
    assert arrays_equal(send_update(int8, update), clean)
    assert logged in caplog.text
    assert stored_residual(int8) is None


def put_residual(pair: Pair, weights: bytes) -> None:
    pair.residuals.put_next(Residual(bytes(16), pair.study.name, bytes(32), memoryview(weights)))
    pair.residuals.resolve_next(bytes(16), bytes(32))


def other_layout() -> bytes:
    layout = (TensorLayout("other", "F32", (2,)),)
    return serialize({"other": np.zeros(2, np.float32)}, layout)


def test_update_is_sent_when_residual_cannot_be_stored(
    int8: Pair, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> None:
        raise StateError("can't write: the disk is full")

    update = pending_update(int8)
    with monkeypatch.context() as patched:
        patched.setattr(checksummed, "write_atomically", full)
        send_update(int8, update)
    assert re.search(r"residual: .*disk is full", caplog.text)
    int8.participant.discard_update(update.update_id, int8.announcement.key_id, ["digits"])
    assert stored_residual(int8) is None


def test_update_in_wrong_encoding_is_rejected_with_reason_in_receipt(int8: Pair) -> None:
    update = pending_update(int8)
    sealed = int8.sealed.seal_update(update, int8.announcement, int8.token_key, "float16")
    assert isinstance(sealed, EnvelopeMessage)
    decrypted = int8.leader.decrypt(sealed.envelope)
    assert isinstance(decrypted, UpdateDecrypted)
    assert decrypted.rejection == "it is encoded as float16, but this round uses int8"
    receipt = int8.open_reply(
        int8.leader.sealed.seal_receipt(decrypted.handle, accepted=False, reason=decrypted.rejection)
    )
    assert isinstance(receipt, OpenedReceipt)
    assert receipt.receipt.reason == decrypted.rejection
    send_update(int8, update)


def test_compression_fails_without_base_model(int8: Pair) -> None:
    update = pending_update(int8)
    int8.models.mark_for_deletion({int8.base})
    int8.models.delete_marked()
    with pytest.raises(ApplianceError, match="base model is missing"):
        int8.sealed.seal_update(update, int8.announcement, int8.token_key, "int8")
    int8.study = msgspec.structs.replace(int8.study, delivery=Delivery())
    int8.start_round()
    send_update(int8, update)


def test_aggregator_without_base_model_cannot_start_compressed_round(int8: Pair) -> None:
    int8.leader_models.mark_for_deletion({int8.base})
    int8.leader_models.delete_marked()
    with pytest.raises(ApplianceError, match="is missing"):
        int8.leader.sealed.start_round(2, int8.base, int8.study, int8.initial)


@pytest.mark.parametrize("encoding", ["float32", "float16", "int8"])
def test_envelope_length_depends_only_on_encoding(tmp_path: Path, keys: KeyPool, encoding: Encoding) -> None:
    pair = Pair(tmp_path, keys, encoding=encoding)
    pair.fetch_base()
    pair.start_round()
    lengths = set()
    for update in (
        modified_base(pair, lambda array: array),
        modified_base(pair, lambda array: array * np.float32(-1e30)),
    ):
        stored = pair.save_update(update, 10**12)
        sealed = pair.sealed.seal_update(stored, pair.announcement, pair.token_key, encoding)
        assert isinstance(sealed, EnvelopeMessage)
        lengths.add(len(sealed.envelope))
    assert len(lengths) == 1


def test_delta_excludes_optimizer_state_of_base_model(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("fedadam"), "int8")
    pair.fetch_base()
    run_round(pair, 1, 0.1)
    pair.fetch_base()
    pair.start_round()
    update = pending_update(pair)
    stored = pair.updates.get(pair.study.name)
    assert isinstance(stored, PendingUpdate)
    exact = parse(stored.weights, pair.layout)
    arrays = send_update(pair, update)
    assert arrays.keys() == exact.keys()
    assert all(np.abs(arrays[name] - exact[name]).max() <= 1.01 / 254 for name in exact)
