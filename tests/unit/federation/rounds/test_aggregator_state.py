"""The aggregator's per-round state, and the log entry that it builds."""

import msgspec

from appliance.aggregation.update_validation import check_samples
from appliance.common.ids import Monotonic, compute_digest
from appliance.federation.rounds.aggregator_state import RollbackTarget, RoundState
from appliance.federation.sealed.actions import TokenKeyCreated, UpdateDecrypted
from appliance.federation.sealed.aggregator import SealedCollector
from appliance.protocol.model_metadata import MAX_SAMPLES, GlobalModel
from appliance.protocol.settings import Privacy
from tests.unit.federation.rounds.entries import leader_context, model, round_plan, round_state, site_work

NOW = Monotonic(0.0)


def _open_round() -> tuple[RoundState, SealedCollector]:
    state = round_state(round_plan(model(0)))
    collector = SealedCollector(state.participation, leader_context())
    state.collector = collector
    collector.handle_event(TokenKeyCreated(bytes(256)), NOW, is_open=True)
    return state, collector


def _deliver(collector: SealedCollector, number: int, token: bytes, rejection: str = "") -> None:
    update = UpdateDecrypted(number, number.to_bytes(16), token, 1, model(0).digest, 100, rejection)
    collector.handle_event(update, NOW, is_open=True)


def _report_epsilon(state: RoundState, site: str, epsilon: float) -> None:
    state.participation.record(site, site_work(state.plan, state="finished", epsilon=epsilon), NOW)
    state.epsilon = state.participation.epsilon


def test_received_count_counts_distinct_tokens_only() -> None:
    """Forged updates can't close a round early: those without a token don't count, and each token counts once."""
    state, collector = _open_round()
    for number in range(1000):
        _deliver(collector, number, b"", "no token")
    assert collector.received_count == 0
    for number in range(1000):
        _deliver(collector, number, b"one", "has the wrong shape")
    assert collector.received_count == 1
    _deliver(collector, 1, b"one")
    _deliver(collector, 2, b"one")
    assert (collector.received_count, state.accepted_count) == (1, 1), "its token was used for another update"


def test_entry_is_decodable_with_maximal_sample_counts() -> None:
    """An undecodable entry would stop every node, so inflated sample counts must not produce one."""
    check_samples(MAX_SAMPLES)
    state, collector = _open_round()
    collector.accepted = {number.to_bytes(16): MAX_SAMPLES for number in range(100_000)}
    state.digest = compute_digest(b"m1")
    entry = state.build_global_model(1, "node0", Monotonic(5.0))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(entry), type=GlobalModel) == entry


def test_reported_epsilon_never_decreases() -> None:
    """An absent site lags behind, and a rollback does not refund privacy budget."""
    privacy = Privacy("sealed", trusted_sites=True, epsilon=2.0)
    state = round_state(round_plan(model(0, epsilon=1.5), privacy=privacy))
    _report_epsilon(state, "node1", 1.2)
    assert state.build_global_model(1, "node0", Monotonic(5.0)).epsilon == 1.5
    _report_epsilon(state, "node2", 1.8)
    assert state.build_global_model(1, "node0", Monotonic(5.0)).epsilon == 1.8
    state.rollback = RollbackTarget(model(0), "it was better")
    assert state.build_global_model(1, "node0", Monotonic(5.0)).epsilon == 1.8
    _report_epsilon(state, "node2", 99.0)
    assert state.build_global_model(1, "node0", Monotonic(5.0)).epsilon == 2.0, "followers would reject more"


def test_entry_has_key_id_only_if_updates_were_aggregated() -> None:
    """The key id tells a node whether its update was aggregated. A round that ends in a rollback aggregates none."""
    state, collector = _open_round()
    assert state.build_global_model(1, "node0", Monotonic(5.0), b"key").key_id == b""
    _deliver(collector, 1, b"one")
    assert state.build_global_model(1, "node0", Monotonic(5.0), b"key").key_id == b"key"
    state.rollback = RollbackTarget(model(0), "it was better")
    assert state.build_global_model(1, "node0", Monotonic(5.0), b"key").key_id == b""
