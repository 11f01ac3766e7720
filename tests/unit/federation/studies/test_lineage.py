"""Invariant 2: there is one global model per round, and the lineage never forks or loses an entry."""

import itertools
import math

import msgspec
import pytest

from appliance.federation.studies.lineage import Lineage
from appliance.protocol.metrics import MetricSpec
from appliance.protocol.model_metadata import MAX_WALL_TIME, GlobalModel, Metrics
from appliance.protocol.settings import Models
from tests.unit.federation.rounds.entries import model


def _lineage(length: int) -> Lineage:
    lineage = Lineage()
    assert all(lineage.apply(model(round_)) for round_ in range(length))
    return lineage


def test_empty_lineage_accepts_initial_model() -> None:
    lineage = Lineage()
    assert (lineage.head, lineage.next_version) == (None, 0)
    assert lineage.apply(model(0))
    assert (lineage.head, lineage.next_version) == (model(0), 1)


def test_lineage_appends_consecutive_models() -> None:
    assert list(_lineage(4).models) == [model(round_) for round_ in range(4)]


@pytest.mark.parametrize(
    "wrong",
    [
        model(2, "another"),
        model(2),
        model(1),
        model(0),
        model(4),
        model(3, base="another"),
        model(3, version=4),
        model(3, base="", version=3),
        msgspec.structs.replace(model(3), base=None),
    ],
    ids=[
        "second model of a round",
        "duplicate",
        "older model",
        "second initial model",
        "skipped round",
        "wrong base",
        "skipped version",
        "unknown base",
        "no base",
    ],
)
def test_entry_that_does_not_extend_lineage_is_ignored(wrong: GlobalModel) -> None:
    lineage = _lineage(3)
    assert not lineage.apply(wrong)
    assert list(lineage.models) == [model(round_) for round_ in range(3)]
    assert lineage.apply(model(3))


@pytest.mark.parametrize("wrong", [model(1), model(0, base="something")])
def test_empty_lineage_ignores_non_initial_model(wrong: GlobalModel) -> None:
    lineage = Lineage()
    assert not lineage.apply(wrong)
    assert lineage.head is None


def test_same_entries_give_same_lineage_on_all_nodes() -> None:
    """The log order resolves conflicting proposals from two leaders."""
    entries = [model(0), model(1), model(1, "other"), model(2, base="other"), model(2), model(4), model(3)]
    lineages = [Lineage() for _ in range(3)]
    for lineage in lineages:
        for entry in entries:
            lineage.apply(entry)
    assert [list(lineage.models) for lineage in lineages] == [[model(0), model(1), model(2), model(3)]] * 3


# --- rollbacks --------------------------------------------------------------------------------------------------------


def _rollback(version: int, to: int) -> GlobalModel:
    return model(version, f"m{to}", base=f"m{version - 1}", rolled_back_to=to)


def test_rollback_is_new_entry_and_base_of_next_round() -> None:
    lineage = _lineage(4)
    assert lineage.apply(_rollback(4, 1))
    assert lineage.next_version == 5
    assert not lineage.apply(model(5, base="m3")), "it is based on the previous head"
    assert lineage.apply(model(5, base="m1"))
    # A second rollback can return to the model that the first one replaced.
    assert lineage.apply(model(6, "m3", base="m5", rolled_back_to=3))


@pytest.mark.parametrize(
    "wrong",
    [
        _rollback(3, 3),
        _rollback(3, 9),
        model(3, "m1", rolled_back_to=0),
        model(3, "new", rolled_back_to=1),
    ],
)
def test_rollback_with_invalid_target_is_ignored(wrong: GlobalModel) -> None:
    """Every node checks this, so a leader can't roll back to a model that was never committed."""
    lineage = _lineage(3)
    assert not lineage.apply(wrong)
    assert lineage.apply(_rollback(3, 1))


# --- evaluation -------------------------------------------------------------------------------------------------------


def _metrics(accuracy: float, auroc: float | None = None) -> Metrics:
    return Metrics(accuracy, 0.5, 100, auroc=auroc)


def test_model_is_evaluated_in_following_round() -> None:
    lineage = Lineage()
    assert (lineage.last_evaluated, lineage.best) == (None, None)
    for version, accuracy in enumerate([None, 0.1, 0.9, 0.7]):
        metrics = None if accuracy is None else _metrics(accuracy)
        assert lineage.apply(model(version, judged=metrics))
    assert lineage.last_evaluated == (lineage.get(2), _metrics(0.7))
    assert lineage.best == (lineage.get(1), _metrics(0.9))
    # A round without evaluation statistics does not evaluate its base.
    assert lineage.apply(model(4))
    assert lineage.last_evaluated == (lineage.get(2), _metrics(0.7))
    assert Lineage(lineage.models).best == lineage.best


def test_reevaluated_model_uses_latest_metrics() -> None:
    lineage = Lineage()
    for entry in (model(0), model(1, judged=_metrics(0.9)), model(2, judged=_metrics(0.5))):
        assert lineage.apply(entry)
    assert lineage.apply(model(3, "m0", base="m2", rolled_back_to=0))
    assert lineage.apply(model(4, base="m0", judged=_metrics(0.3)))
    assert lineage.best == (lineage.get(1), _metrics(0.5))


def test_lineage_best_model_follows_monitored_metric() -> None:
    entries = [model(0), model(1, judged=_metrics(0.99, 0.5)), model(2, judged=_metrics(0.9, 0.8))]
    assert Lineage(entries, untrained_versions=0).best == (entries[0], _metrics(0.99, 0.5))
    assert Lineage(entries, MetricSpec("auroc", "higher"), untrained_versions=0).best == (
        entries[1],
        _metrics(0.9, 0.8),
    )
    assert Lineage(entries).best == (entries[1], _metrics(0.9, 0.8)), "the initial model is untrained"


# --- retention --------------------------------------------------------------------------------------------------------


def _retained_versions(lineage: Lineage, **policy: int) -> set[int]:
    """Return the versions whose model files are retained."""
    retained = lineage.retained_models(Models(**{"keep": 2, "hourly": 0, "daily": 0, **policy}))
    return {each.version for each in lineage.models if each.digest in retained}


def test_retention_keeps_newest_and_best_models() -> None:
    lineage = _lineage(9)
    assert _retained_versions(lineage) == {7, 8}
    assert _retained_versions(lineage, keep=100) == set(range(9))
    assert lineage.apply(model(9, judged=_metrics(0.9)))
    assert lineage.apply(model(10, judged=_metrics(0.5)))
    assert _retained_versions(lineage) == {8, 9, 10}
    assert _retained_versions(Lineage()) == set()


def test_retention_keeps_hourly_and_daily_models() -> None:
    """With a model every half hour for three days, the last one of each hour or day is kept."""
    lineage = Lineage()
    for version in range(3 * 48):
        assert lineage.apply(model(version, committed_at=1800.0 * version))
    assert _retained_versions(lineage, hourly=3) == {142, 143, 141, 139}
    assert _retained_versions(lineage, daily=30) == {142, 143, 95, 47}


def test_wrong_timestamp_does_not_evict_other_models() -> None:
    lineage = _lineage(1)
    for version in range(1, 5):
        assert lineage.apply(model(version, committed_at=86_400.0 * version))
    assert lineage.apply(model(5, committed_at=1e11))
    assert _retained_versions(lineage, daily=6) == set(range(6))


# --- committed entries must be decodable by every node ----------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *itertools.product(["committed_at", "duration_s"], [math.nan, -math.nan, math.inf, -math.inf, -1.0]),
    ],
)
def test_entry_with_negative_or_non_finite_time_fails_to_decode(field: str, value: float) -> None:
    written = msgspec.msgpack.encode(msgspec.structs.replace(model(1), **{field: value}))
    with pytest.raises(msgspec.ValidationError, match="Expected `float`"):
        msgspec.msgpack.decode(written, type=GlobalModel)


@pytest.mark.parametrize(
    ("now", "expected"),
    [(-1e300, 0.0), (-1.0, 0.0), (1.8e9, 1.8e9), (MAX_WALL_TIME, MAX_WALL_TIME), (2 * MAX_WALL_TIME, MAX_WALL_TIME)],
)
def test_timestamp_is_clamped_to_decodable_range(now: float, expected: float) -> None:
    stamped = model(1).with_timestamp(now)
    assert stamped.committed_at == expected
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(stamped), type=GlobalModel) == stamped
    assert msgspec.json.decode(msgspec.json.encode([stamped]), type=list[GlobalModel]) == [stamped]


def test_cost_per_version_is_constant_in_long_lineage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a node with years of versions would need minutes before it could lead."""
    calls = 0
    get_value = MetricSpec.get_value

    def counting_get_value(spec: MetricSpec, metrics: Metrics) -> float | None:
        nonlocal calls
        calls += 1
        return get_value(spec, metrics)

    monkeypatch.setattr(MetricSpec, "get_value", counting_get_value)
    lineage = Lineage()
    for version in range(2000):
        assert lineage.apply(model(version, judged=_metrics(version % 100 / 100)))
        assert lineage.tracker.since_best <= 2000
    assert calls < 20 * 2000


def test_trimming_old_versions_keeps_best_model_reproducible(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("appliance.federation.studies.lineage.RETAINED_ENTRIES", 20)
    monkeypatch.setattr("appliance.federation.studies.lineage.MAX_ENTRIES", 25)
    lineage = Lineage()
    for version in range(57):
        assert lineage.apply(model(version, judged=_metrics(0.9 if version == 3 else 0.5 + version / 1000)))
        assert len(lineage.models) < 25
        restored = Lineage(lineage.entries)
        assert (restored.best, restored.tracker.since_best, restored.last_evaluated) == (
            lineage.best,
            lineage.tracker.since_best,
            lineage.last_evaluated,
        )
