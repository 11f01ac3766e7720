"""Thinning bounds the replicated state, and changes neither retention, nor the best model, nor any node's snapshot."""

from random import Random

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from appliance.cluster.raft.snapshot import MAX_STATE_BYTES
from appliance.federation.studies import state_size
from appliance.federation.studies.state_machine import Studies
from appliance.federation.studies.state_size import describe_unmet_retention
from appliance.protocol.operator_requests import CommittedChange, SetStudyState
from appliance.protocol.settings import Models
from tests.unit.federation.studies.lineage_feed import BEST_VERSION, YEAR, digest_of
from tests.unit.federation.studies.thinning_helpers import LIMIT, fed, reduce_limits


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_thinned_lineage_agrees_with_complete_one_and_with_its_own_snapshots(monkeypatch, seed):
    reduce_limits(monkeypatch)
    random, policy = Random(seed), Models(keep=8, hourly=24, daily=LIMIT)
    feeds = thinned, restarted, complete = [fed(3, sites=5, interval_s=1500.0) for _ in range(3)]
    complete.studies.by_name["s"].retention_limit = 10_000
    for step in range(500):
        state, whole = thinned.studies.by_name["s"], complete.studies.by_name["s"]
        if random.random() < 0.02:
            target = random.choice(state.lineage.models)
            request = random.choice([None, step.to_bytes(16)])
            changes = {"rolled_back_to": target.version, "digest": target.digest, "request": request}
        else:
            samples = 10_000 if step // 60 % 3 else 5000
            changes = {
                "judged": replace(thinned.metrics, accuracy=random.uniform(0.6, 0.9), samples=samples),
                "absent": dict.fromkeys(random.sample(thinned.sites, random.choice([0, 0, 0, 2])), "late"),
            }
        for feed in feeds:
            feed.commit("s", **changes)
        if step % 7 == 0:
            restarted.studies = Studies.decode(restarted.studies.encode())
            assert restarted.studies.encode() == thinned.studies.encode()
        assert state.lineage.retained_models(policy) == whole.lineage.retained_models(policy)
        assert state.lineage.tracker.since_best == whole.lineage.tracker.since_best
        assert (state.lineage.best and state.lineage.best[0].version) == (
            whole.lineage.best and whole.lineage.best[0].version
        )
    assert len(state.lineage.models) < 4 * LIMIT < len(whole.lineage.models)
    assert dict(state.study_rounds()).items() <= dict(whole.study_rounds()).items()
    for model in state.lineage.models:
        own, expected = state.lineage.get_metrics(model.version), whole.lineage.get_metrics(model.version)
        assert (own and own.accuracy) == (expected and expected.accuracy)
        assert state.cohorts.get(model.digest) == whole.cohorts.get(model.digest)


def test_old_best_model_keeps_its_details_and_patience(monkeypatch):
    reduce_limits(monkeypatch)
    feed = fed(400, interval_s=3600.0)
    lineage = Studies.decode(feed.studies.encode()).by_name["s"].lineage
    assert (lineage.best[0].version, lineage.tracker.since_best) == (BEST_VERSION, 398 - BEST_VERSION)
    assert lineage.get_metrics(BEST_VERSION) == feed.metrics_of(BEST_VERSION)
    assert lineage.get_metrics(lineage.models[10].version).roc is UNSET
    assert lineage.get(0) is not None
    assert lineage.get(BEST_VERSION + 1) is None


def test_thinning_of_a_copy_leaves_the_original_unchanged(monkeypatch):
    reduce_limits(monkeypatch)
    feed = fed(64, ("a", "b"))
    original, before = feed.studies, feed.studies.encode()
    feed.studies = original.copy()
    feed.studies.copy_lineage("b")
    for _ in range(20):
        feed.commit("b")
    assert original.encode() == before


def test_full_snapshot_lowers_retention_limit_which_is_reported_and_raised_again(monkeypatch):
    reduce_limits(monkeypatch, 300, 50)
    monkeypatch.setattr(state_size, "TARGET_STATE_BYTES", 400_000)
    feed = fed(300, ("a", "b", "c"), interval_s=3600.0)
    state = Studies.decode(feed.studies.encode()).by_name["c"]
    assert len(feed.studies.encode()) <= 400_000
    assert 30 < state.retention_limit < 300
    assert "models.hourly" in describe_unmet_retention(state, Models(hourly=300))
    assert not describe_unmet_retention(state, Models())

    monkeypatch.setattr(state_size, "TARGET_STATE_BYTES", 50_000)
    assert "study delete" in feed.start("d")
    assert feed.studies.by_name["a"].lineage.best[0].version == BEST_VERSION
    feed.studies.apply_change(CommittedChange(bytes(16), "node0", 0.0, SetStudyState("a", "delete")))
    assert feed.studies.by_name["c"].retention_limit == 300


def test_protocol_1_never_thins(monkeypatch):
    reduce_limits(monkeypatch)
    monkeypatch.setattr("appliance.federation.studies.lineage.RETAINED_ENTRIES", 150)
    feed = fed(100, protocol=1)
    assert b"thinning" not in feed.studies.encode()


@pytest.mark.slow
@pytest.mark.parametrize(
    "versions", [12_000, pytest.param(YEAR, marks=[pytest.mark.nightly, pytest.mark.timeout(3600)])]
)
def test_default_limits_retain_every_hour_and_the_best_model(versions):
    content = fed(versions).studies.encode()
    assert len(content) < MAX_STATE_BYTES
    lineage = Studies.decode(content).by_name["s"].lineage
    retained = lineage.retained_models(Models(hourly=10_000))
    assert len(lineage.models) < min(versions, 20_000)
    assert len(retained) > versions // 60
    assert digest_of("s", BEST_VERSION) in retained
