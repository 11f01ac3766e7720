"""Invariant 2: one global model a round, and the lineage never forks or goes back."""

import itertools
import math

import msgspec
import pytest

from appliance.common.metrics import MetricSpec
from appliance.common.model_metadata import MAX_WALL_TIME, GlobalModel, Metrics
from appliance.common.settings import Models
from appliance.rounds.lineage import Lineage
from tests.unit.rounds.entries import model


def _of(length: int) -> Lineage:
    lineage = Lineage()
    assert all(lineage.apply(model(round_)) for round_ in range(length))
    return lineage


def test_an_empty_lineage_waits_for_the_initial_model() -> None:
    lineage = Lineage()
    assert (lineage.head, lineage.next_version) == (None, 0)
    assert lineage.apply(model(0))
    assert (lineage.head, lineage.next_version) == (model(0), 1)


def test_models_follow_one_another() -> None:
    assert list(_of(4).models) == [model(round_) for round_ in range(4)]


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
        "the same again",
        "an older one",
        "a second initial model",
        "a gap",
        "another base",
        "a version that skips",
        "a base that is none",
        "no base",
    ],
)
def test_what_does_not_follow_is_left_out(wrong: GlobalModel) -> None:
    lineage = _of(3)
    assert not lineage.apply(wrong)
    assert list(lineage.models) == [model(round_) for round_ in range(3)]
    assert lineage.apply(model(3))


@pytest.mark.parametrize("wrong", [model(1), model(0, base="something")])
def test_a_lineage_begins_with_the_initial_model(wrong: GlobalModel) -> None:
    lineage = Lineage()
    assert not lineage.apply(wrong)
    assert lineage.head is None


def test_all_nodes_that_see_the_same_entries_keep_the_same_models() -> None:
    """Whatever two leaders proposed, the order of the log decides."""
    entries = [model(0), model(1), model(1, "other"), model(2, base="other"), model(2), model(4), model(3)]
    lineages = [Lineage() for _ in range(3)]
    for lineage in lineages:
        for entry in entries:
            lineage.apply(entry)
    assert [list(lineage.models) for lineage in lineages] == [[model(0), model(1), model(2), model(3)]] * 3


# --- entries that make no new model -----------------------------------------------------------------------------------


def _rollback(version: int, to: int) -> GlobalModel:
    return model(version, f"m{to}", base=f"m{version - 1}", rolled_back_to=to)


def test_a_rollback_is_an_entry_of_its_own_and_rounds_go_on_from_it() -> None:
    lineage = _of(4)
    assert lineage.apply(_rollback(4, 1))
    assert lineage.next_version == 5
    assert not lineage.apply(model(5, base="m3")), "it is on the former head"
    assert lineage.apply(model(5, base="m1"))
    # And back again to what the rollback left.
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
def test_an_entry_is_what_it_says_or_is_left_out(wrong: GlobalModel) -> None:
    """Each node finds the same, so that no leader has them go back to bytes that nobody ever had."""
    lineage = _of(3)
    assert not lineage.apply(wrong)
    assert lineage.apply(_rollback(3, 1))


# --- how good the models are ------------------------------------------------------------------------------------------


def _judged(accuracy: float, auroc: float | None = None) -> Metrics:
    return Metrics(accuracy, 0.5, 100, auroc=auroc)


def test_a_model_is_judged_in_the_round_after_its_own() -> None:
    lineage = Lineage()
    assert (lineage.last_evaluated, lineage.best) == (None, None)
    for version, accuracy in enumerate([None, 0.1, 0.9, 0.7]):
        judged = None if accuracy is None else _judged(accuracy)
        assert lineage.apply(model(version, judged=judged))
    assert lineage.last_evaluated == (lineage.get(2), _judged(0.7))
    assert lineage.best == (lineage.get(1), _judged(0.9))
    # A round without counts says nothing of its base.
    assert lineage.apply(model(4))
    assert lineage.last_evaluated == (lineage.get(2), _judged(0.7))
    assert Lineage(lineage.models).best == lineage.best


def test_bytes_that_are_judged_again_are_as_good_as_they_were_found_last() -> None:
    lineage = Lineage()
    for entry in (model(0), model(1, judged=_judged(0.9)), model(2, judged=_judged(0.5))):
        assert lineage.apply(entry)
    assert lineage.apply(model(3, "m0", base="m2", rolled_back_to=0))
    assert lineage.apply(model(4, base="m0", judged=_judged(0.3)))
    assert lineage.best == (lineage.get(1), _judged(0.5))


def test_the_best_model_is_the_best_by_the_metric_that_is_watched() -> None:
    entries = [model(0), model(1, judged=_judged(0.99, 0.5)), model(2, judged=_judged(0.9, 0.8))]
    assert Lineage(entries, untrained_versions=0).best == (entries[0], _judged(0.99, 0.5))
    assert Lineage(entries, MetricSpec("auroc", "higher"), untrained_versions=0).best == (entries[1], _judged(0.9, 0.8))
    assert Lineage(entries).best == (entries[1], _judged(0.9, 0.8)), "nobody has trained the first one"


# --- whose bytes are kept ---------------------------------------------------------------------------------------------


def _kept(lineage: Lineage, **rule: int) -> set[int]:
    """Return the versions whose bytes are kept."""
    found = lineage.retained_models(Models(**{"keep": 2, "hourly": 0, "daily": 0, **rule}))
    return {each.version for each in lineage.models if each.digest in found}


def test_the_newest_and_the_best_models_are_kept() -> None:
    lineage = _of(9)
    assert _kept(lineage) == {7, 8}
    assert _kept(lineage, keep=100) == set(range(9))
    assert lineage.apply(model(9, judged=_judged(0.9)))
    assert lineage.apply(model(10, judged=_judged(0.5)))
    assert _kept(lineage) == {8, 9, 10}
    assert _kept(Lineage()) == set()


def test_one_model_an_hour_and_a_day_is_kept() -> None:
    """Of three days with a model each half hour: the last one of an hour, and of a day."""
    lineage = Lineage()
    for version in range(3 * 48):
        assert lineage.apply(model(version, committed_at=1800.0 * version))
    assert _kept(lineage, hourly=3) == {142, 143, 141, 139}
    assert _kept(lineage, daily=30) == {142, 143, 95, 47}


def test_a_clock_that_is_wrong_costs_no_other_model() -> None:
    lineage = _of(1)
    for version in range(1, 5):
        assert lineage.apply(model(version, committed_at=86_400.0 * version))
    assert lineage.apply(model(5, committed_at=1e11))
    assert _kept(lineage, daily=6) == set(range(6))


# --- what can be committed, and then read again by everybody ----------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *itertools.product(["committed_at", "duration_s"], [math.nan, -math.nan, math.inf, -math.inf, -1.0]),
    ],
)
def test_an_entry_with_a_number_that_can_not_be_is_none(field: str, value: float) -> None:
    written = msgspec.msgpack.encode(msgspec.structs.replace(model(1), **{field: value}))
    with pytest.raises(msgspec.ValidationError, match="Expected `float`"):
        msgspec.msgpack.decode(written, type=GlobalModel)


@pytest.mark.parametrize(
    ("now", "told"),
    [(-1e300, 0.0), (-1.0, 0.0), (1.8e9, 1.8e9), (MAX_WALL_TIME, MAX_WALL_TIME), (2 * MAX_WALL_TIME, MAX_WALL_TIME)],
)
def test_whatever_an_honest_leaders_clock_says_its_entry_is_read_by_all(now: float, told: float) -> None:
    stamped = model(1).with_timestamp(now)
    assert stamped.committed_at == told
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(stamped), type=GlobalModel) == stamped
    assert msgspec.json.decode(msgspec.json.encode([stamped]), type=list[GlobalModel]) == [stamped]


def test_each_version_costs_the_same_in_a_long_lineage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a node with years of versions would need minutes until it leads."""
    calls = 0
    value_of = MetricSpec.get_value

    def counted(measure: MetricSpec, metrics: Metrics) -> float | None:
        nonlocal calls
        calls += 1
        return value_of(measure, metrics)

    monkeypatch.setattr(MetricSpec, "get_value", counted)
    lineage = Lineage()
    for version in range(2000):
        assert lineage.apply(model(version, judged=_judged(version % 100 / 100)))
        assert lineage.tracker.since_best <= 2000
    assert calls < 20 * 2000


def test_the_oldest_of_very_many_versions_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("appliance.rounds.lineage.RETAINED_ENTRIES", 20)
    monkeypatch.setattr("appliance.rounds.lineage.MAX_ENTRIES", 25)
    lineage = Lineage()
    for version in range(57):
        assert lineage.apply(model(version, judged=_judged(0.9 if version == 3 else 0.5 + version / 1000)))
        assert len(lineage.models) < 25
        again = Lineage(lineage.entries)
        assert (again.best, again.tracker.since_best, again.last_evaluated) == (
            lineage.best,
            lineage.tracker.since_best,
            lineage.last_evaluated,
        )
