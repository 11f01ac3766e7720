"""The store of this site's evaluation results, per study and across restarts."""

from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import StateError
from appliance.federation.storage.evaluations import MAX_STUDIES, EvaluationStore, LocalEvaluation
from appliance.protocol.model_metadata import Gain, Metrics


def make_evaluation(version: int) -> LocalEvaluation:
    return LocalEvaluation(f"sha256:{version:064x}", Metrics(0.9, 0.3, 100 + version, auroc=0.95, own={"cost": 2.5}))


def _add(store: EvaluationStore, study: str, version: int) -> None:
    store.add(study, make_evaluation(version).model, make_evaluation(version).metrics)


def _newest(store: EvaluationStore, study: str) -> LocalEvaluation | None:
    evaluation = store.get(study)
    return evaluation and msgspec.structs.replace(evaluation, answers={})


def test_latest_evaluation_per_study_survives_restart(tmp_path: Path) -> None:
    store = EvaluationStore(tmp_path / "judgements")
    for study, version in (("loans", 1), ("fraud", 2), ("loans", 3)):
        _add(store, study, version)
    store.save()
    for each in (store, EvaluationStore(tmp_path / "judgements")):
        assert tuple(_newest(each, name) for name in ("loans", "fraud", "cards")) == (
            make_evaluation(3),
            make_evaluation(2),
            None,
        )


def test_least_recently_updated_study_is_evicted(tmp_path: Path) -> None:
    store = EvaluationStore(tmp_path / "judgements")
    for number in range(MAX_STUDIES + 1):
        _add(store, f"study-{number}", number)
        _add(store, "loans", number)
    assert store.get("study-1") is None
    assert _newest(store, "study-2") == make_evaluation(2)
    assert _newest(store, "loans") == make_evaluation(MAX_STUDIES)


def test_corrupt_file_yields_empty_store(tmp_path: Path) -> None:
    store = EvaluationStore(tmp_path / "judgements")
    _add(store, "loans", 1)
    store.save()
    (tmp_path / "judgements").write_bytes(b"p2pfl-node judgements 1\n" + bytes(40))
    assert EvaluationStore(tmp_path / "judgements").get("loans") is None


def test_evaluation_stays_in_memory_when_save_fails(tmp_path: Path) -> None:
    store = EvaluationStore(tmp_path / "gone" / "judgements")
    _add(store, "loans", 1)
    with pytest.raises(StateError):
        store.save()
    assert _newest(store, "loans") == make_evaluation(1)


def make_gain(version: int, accuracy: float) -> Gain:
    global_metrics = make_evaluation(version).metrics
    personalized = msgspec.structs.replace(global_metrics, accuracy=accuracy)
    return Gain(make_evaluation(version).model, global_metrics, global_metrics, personalized, saved=0.1, error=0.01)


def test_stores_metrics_per_version_and_gain_of_newest_version(tmp_path: Path) -> None:
    store = EvaluationStore(tmp_path / "judgements")
    for version in (1, 2, 3):
        _add(store, "loans", version)
    store.add_gain("loans", make_gain(2, 0.92))
    store.add_gain("loans", make_gain(1, 0.91))
    _add(store, "loans", 4)
    store.save()
    evaluation = EvaluationStore(tmp_path / "judgements").get("loans")
    assert evaluation is not None
    assert evaluation.model == make_evaluation(4).model
    assert evaluation.gain == make_gain(2, 0.92), "a later result for an older version must not replace it"
    assert [answer.accuracy for answer in evaluation.answers.values()] == [0.91, 0.92, 0.9, 0.9]
    _add(store, "loans", 2)
    evaluation = store.get("loans")
    assert evaluation is not None
    assert evaluation.answers[make_evaluation(2).model].accuracy == 0.92, "after a rollback"
