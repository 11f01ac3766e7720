"""Participant and aggregator jobs, connected directly without a network."""

import re
import secrets
from pathlib import Path
from typing import Literal

import numpy as np
import pytest
import safetensors.numpy

from appliance.aggregation.serialization import parse, parse_model, read_metadata, serialize, with_metadata
from appliance.common.errors import ApplianceError, RemoteError
from appliance.federation.runtime.job_dependencies import KeyPool
from appliance.federation.sealed.participant_jobs import OpenedReceipt
from appliance.federation.storage.updates import PendingUpdate
from appliance.protocol.messages import EnvelopeMessage
from appliance.protocol.settings import Aggregation
from appliance.protocol.strategies import SERVER_OPTIMIZERS
from appliance.site.work_orders import WorkOrder
from tests.unit.federation.sealed.jobs_helpers import Pair, add_updates, modified_base, run_round

pytestmark = pytest.mark.slow


@pytest.fixture
def pair(tmp_path: Path, keys: KeyPool) -> Pair:
    return Pair(tmp_path, keys)


def test_full_round_from_model_fetch_to_stored_proposal(pair: Pair) -> None:
    assert pair.fetch_base() == pair.base
    pair.start_round()
    finished = pair.train()
    assert finished is not None
    decrypted = pair.deliver(finished)
    assert (decrypted.update_id, decrypted.round, decrypted.base, decrypted.rejection) == (
        finished.update_id,
        1,
        pair.base,
        "",
    )
    pair.leader.sealed.add_update(decrypted.handle)
    receipt = pair.open_reply(pair.leader.sealed.seal_receipt(decrypted.handle, accepted=True, reason=""))
    assert isinstance(receipt, OpenedReceipt)
    assert receipt.receipt.accepted
    assert receipt.leader_key_id == pair.announcement.key_id
    proposed = pair.leader.sealed.aggregate().digest
    body = pair.leader.sealed.seal_proposed(proposed)
    assert pair.sealed.store_proposed(body, receipt.receipt.round_key, proposed) == proposed
    pending = pair.updates.get(pair.study.name)
    assert isinstance(pending, PendingUpdate)
    assert pair.models.get(proposed) == with_base_metadata(pair, bytes(pending.weights)), (
        "the average of one update is that update"
    )
    pair.participant.discard_update(b"another one's id", b"")
    assert isinstance(pair.updates.get(pair.study.name), PendingUpdate)
    pair.participant.discard_update(finished.update_id, b"")
    assert not isinstance(pair.updates.get(pair.study.name), PendingUpdate)


def test_invalid_updates_are_rejected_and_valid_one_is_aggregated(pair: Pair) -> None:
    pair.fetch_base()
    good = pair.models.get(pair.base)
    assert isinstance(good, bytes)
    arrays = {name: array.copy() for name, array in parse(good, pair.layout).items()}
    arrays[next(iter(arrays))].flat[0] = np.nan
    pair.start_round()
    for weights, samples, reason in (
        (serialize(arrays, pair.layout), 10, "not finite"),
        (b"rubbish", 10, ""),
        (good, 0, "at least|1 to"),
    ):
        decrypted = pair.deliver(pair.save_update(weights, samples))
        assert decrypted.rejection
        assert not reason or any(part in decrypted.rejection for part in reason.split("|"))
        assert pair.leader.sealed.seal_receipt(decrypted.handle, accepted=False, reason=decrypted.rejection) is not None
    decrypted = pair.deliver(pair.save_update(good))
    pair.leader.sealed.add_update(decrypted.handle)
    assert pair.leader.sealed.aggregate().digest == pair.base


def test_update_from_ended_term_is_not_aggregated(pair: Pair) -> None:
    pair.fetch_base()
    good = pair.models.get(pair.base)
    assert isinstance(good, bytes)
    pair.start_round()
    sealed = pair.sealed.seal_update(pair.save_update(good), pair.announcement, pair.token_key, "float32")
    decrypted = pair.deliver(pair.save_update(good))
    assert isinstance(sealed, EnvelopeMessage)
    pair.leader.end_term()
    with pytest.raises(RemoteError):
        pair.leader.decrypt(sealed.envelope)
    pair.announce(2)
    pair.start_round(term=2)
    with pytest.raises(ApplianceError, match="no longer available"):
        pair.leader.sealed.add_update(decrypted.handle)
    assert pair.leader.sealed.seal_receipt(decrypted.handle, accepted=True, reason="") is None
    with pytest.raises(ApplianceError):
        pair.leader.sealed.aggregate()


def test_reply_key_is_single_use(pair: Pair) -> None:
    pair.fetch_base()
    pair.start_round()
    decrypted = pair.deliver(pair.train())
    sealed = pair.leader.sealed.seal_receipt(decrypted.handle, accepted=True, reason="")
    pair.open_reply(sealed)
    with pytest.raises(RemoteError, match="already been used"):
        pair.open_reply(sealed)


def test_proposal_that_fails_decryption_is_not_stored(pair: Pair) -> None:
    body = pair.leader.sealed.seal_proposed(pair.base)
    with pytest.raises(RemoteError):
        pair.sealed.store_proposed(body, secrets.token_bytes(32), pair.base)
    assert pair.models.digests() == frozenset()


def test_training_fails_without_base_model_and_stops_on_request(pair: Pair) -> None:
    with pytest.raises(ApplianceError, match="base model is missing"):
        pair.train()
    pair.fetch_base()
    assignment = pair.participant.assign(pair.work_order())
    assignment.cancel("stop")
    assert pair.participant.train(assignment) is None
    assert pair.train() is not None


def test_initial_model_comes_from_trainer_with_task_metadata(pair: Pair) -> None:
    result = pair.participant.create_initial_model(pair.participant.assign(WorkOrder("first", 0, None, pair.study)))
    assert result.digest == pair.base
    assert (result.task, result.classes) == (pair.trainer.fingerprint, 10)
    assert pair.models.digests() == {pair.base}
    assert not pair.updates.weights.digests()


@pytest.mark.parametrize("strategy", ["median", "trimmed-mean", "norm-clipping"])
def test_configured_robust_strategy_tolerates_one_attacker(
    tmp_path: Path, keys: KeyPool, strategy: Literal["median", "trimmed-mean", "norm-clipping"]
) -> None:
    pair = Pair(tmp_path, keys, Aggregation(strategy))
    pair.start_round()
    honest = modified_base(pair, lambda array: array + np.float32(0.5))
    malicious = modified_base(pair, lambda array: array - np.float32(1e30))
    add_updates(pair, honest, malicious, honest)
    model = pair.leader_models.get(pair.leader.sealed.aggregate().digest)
    assert isinstance(model, bytes)
    expected = parse(honest, pair.layout)
    tolerance = 1.0 if strategy == "norm-clipping" else 0.0
    for name, array in parse(model, pair.layout).items():
        assert np.abs(array - expected[name]).max() <= tolerance


def with_base_metadata(pair: Pair, update: bytes) -> bytes:
    return b"".join(with_metadata(update, read_metadata(pair.leader_models.get(pair.base))))


def test_updates_do_not_carry_over_between_rounds(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("median"))
    for step in (0.5, 1.5):
        update = modified_base(pair, lambda array, step=step: array + np.float32(step))  # type: ignore[misc]
        pair.start_round()
        add_updates(pair, update, update, update)
        assert pair.leader_models.get(pair.leader.sealed.aggregate().digest) == with_base_metadata(pair, update)
        with pytest.raises(ApplianceError):
            pair.leader.sealed.aggregate()


def test_aggregation_fails_with_too_few_updates_for_strategy(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("median"))
    pair.start_round()
    add_updates(pair, *[modified_base(pair, lambda array: array)] * 2)
    with pytest.raises(ValueError, match="needs 3"):
        pair.leader.sealed.aggregate()


def test_round_fails_when_strategy_lacks_base_model(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("norm-clipping"))
    update = modified_base(pair, lambda array: array)
    pair.start_round()
    pair.leader_models.mark_for_deletion({pair.base})
    pair.leader_models.delete_marked()
    with pytest.raises(ApplianceError, match="is missing"):
        pair.leader.sealed.start_round(2, pair.base, pair.study, pair.initial)
    decrypted = pair.deliver(pair.save_update(update))
    with pytest.raises(ApplianceError, match="could not start"):
        pair.leader.sealed.add_update(decrypted.handle)
    with pytest.raises(ApplianceError, match="could not start"):
        pair.leader.sealed.aggregate()


def test_base_model_metrics_come_from_accepted_updates_only(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys)
    content = pair.leader_models.get(pair.base)
    assert isinstance(content, bytes)
    local_counts = pair.trainer.evaluate_shared(content)
    pair.counts = local_counts.encode()
    pair.start_round()
    add_updates(pair, modified_base(pair, lambda array: -array))
    assert pair.leader.sealed.aggregate().metrics == local_counts.metrics(by_class=True)
    # Rejected updates are not included, and each round starts with empty statistics.
    pair.start_round()
    pair.counts = b"no counts"
    rejected = pair.deliver(pair.save_update(modified_base(pair, lambda array: array)))
    assert re.search(r"statistics .*wrong length", rejected.rejection)
    pair.counts = pair.no_counts
    add_updates(pair, modified_base(pair, lambda array: array))
    assert pair.leader.sealed.aggregate().metrics is None


def test_restore_rejects_corrupted_model(pair: Pair) -> None:
    assert pair.leader.restore_model(pair.base).digest == pair.base
    [file] = pair.leader_models._directory.glob("*.safetensors")
    file.write_bytes(b"damaged")
    with pytest.raises(ApplianceError, match="match its digest"):
        pair.leader.restore_model(pair.base)


def test_update_above_configured_sample_limit_is_rejected(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation(most_samples=100))
    pair.start_round()
    update = modified_base(pair, lambda array: array)
    assert pair.deliver(pair.save_update(update, 100)).rejection == ""
    assert "1 to 100 samples, not 101" in pair.deliver(pair.save_update(update, 101)).rejection


def test_update_with_token_from_other_round_is_rejected(pair: Pair) -> None:
    pair.fetch_base()
    good = pair.models.get(pair.base)
    assert isinstance(good, bytes)
    pair.start_round()
    pending = pair.save_update(good)
    assert pair.deliver(pending).token
    pair.leader.sealed.start_round(1, pair.base, pair.study, pair.initial)
    decrypted = pair.deliver(pending)
    assert decrypted.token == b""
    assert "signature is not valid" in decrypted.rejection
    assert pair.sealed.seal_update(pending, pair.announcement, b"another token key", "float32") is None
    pair.leader.end_term()
    with pytest.raises(RemoteError, match="no round is open"):
        pair.leader.sealed.sign_token("node1", bytes(256))


@pytest.mark.parametrize("strategy", SERVER_OPTIMIZERS)
def test_optimizer_state_survives_leader_change(
    tmp_path: Path, keys: KeyPool, strategy: Literal["fedavgm", "fedadam", "fedyogi"]
) -> None:
    """The models are bit-identical whether one node leads all rounds or the leader changes every round."""
    steps, settings = [0.1, -0.2, 0.05, 0.0], Aggregation(strategy)
    one, many = Pair(tmp_path / "one", keys, settings), Pair(tmp_path / "many", keys, settings)
    assert one.base == many.base
    expected = [run_round(one, 1, step) for step in steps]
    for term, step in enumerate(steps, start=2):
        many.elect(term)
        assert run_round(many, term, step) == expected[term - 2]
    last, before = (parse_model(content, one.layout) for content in (expected[3], expected[2]))
    assert not np.array_equal(last["output.bias"], before["output.bias"]), "momentum alone moved the model"


def test_update_with_optimizer_state_is_rejected(tmp_path: Path, keys: KeyPool) -> None:
    pair = Pair(tmp_path, keys, Aggregation("fedadam"))
    model = run_round(pair, 1, 0.1)
    pair.start_round()
    assert pair.deliver(pair.save_update(model)).rejection == "the model has 18 tensors, and 6 are expected"


def test_evaluation_round_evaluates_base_and_creates_no_model(pair: Pair) -> None:
    pair.fetch_base()
    before = pair.leader_models.digests()
    pair.start_round(kind="judge")
    finished = pair.train("judge")
    assert finished is not None
    decrypted = pair.deliver(finished)
    assert (decrypted.rejection, decrypted.samples) == ("", pair.trainer.samples)
    pair.leader.sealed.add_update(decrypted.handle)
    result = pair.leader.sealed.aggregate()
    base = pair.models.get(pair.base)
    assert isinstance(base, bytes)
    assert (result.digest, result.metrics) == (pair.base, pair.trainer.evaluate_shared(base).metrics(by_class=True))
    assert pair.leader_models.digests() == before


def test_weights_are_rejected_in_evaluation_round_and_required_in_training(pair: Pair) -> None:
    weights, empty_model = modified_base(pair, lambda array: array), serialize({}, ())
    pair.start_round(kind="judge")
    assert pair.deliver(pair.save_update(weights)).rejection == "the model has 6 tensors, and 0 are expected"
    assert pair.deliver(pair.save_update(empty_model)).rejection == ""
    pair.start_round()
    assert pair.deliver(pair.save_update(empty_model)).rejection == "the model lacks the tensor hidden1.bias"
    assert pair.deliver(pair.save_update(weights)).rejection == ""


def test_evaluation_round_envelopes_have_equal_length(pair: Pair) -> None:
    """The length depends neither on the site's statistics nor on which library serialized its empty model."""
    pair.start_round(kind="judge")
    base = pair.leader_models.get(pair.base)
    assert isinstance(base, bytes)
    lengths = set()
    for counts, samples, empty_model in (
        (pair.no_counts, 1, serialize({}, ())),
        (pair.trainer.evaluate_shared(base).encode(), 10**12, safetensors.numpy.save({})),
    ):
        pair.counts = counts
        pending = pair.save_update(empty_model, samples)
        sealed = pair.sealed.seal_update(pending, pair.announcement, pair.token_key, "float32")
        assert isinstance(sealed, EnvelopeMessage)
        lengths.add(len(sealed.envelope))
    assert len(lengths) == 1
