"""The store of this site's evaluation results, per study and across restarts."""

from pathlib import Path

import msgspec
import pytest

from appliance.common.errors import StateError
from appliance.common.model_metadata import Gain, Metrics
from appliance.storage.evaluations import MAX_STUDIES, EvaluationStore, LocalEvaluation


def judgement(digit: int) -> LocalEvaluation:
    return LocalEvaluation(f"sha256:{digit:064x}", Metrics(0.9, 0.3, 100 + digit, auroc=0.95, own={"cost": 2.5}))


def _add(judgements: EvaluationStore, study: str, digit: int) -> None:
    judgements.add(study, judgement(digit).model, judgement(digit).metrics)


def _newest(judgements: EvaluationStore, study: str) -> LocalEvaluation | None:
    found = judgements.get(study)
    return found and msgspec.structs.replace(found, answers={})


def test_latest_evaluation_per_study_survives_restart(tmp_path: Path) -> None:
    judgements = EvaluationStore(tmp_path / "judgements")
    for study, digit in (("loans", 1), ("fraud", 2), ("loans", 3)):
        _add(judgements, study, digit)
    judgements.save()
    for each in (judgements, EvaluationStore(tmp_path / "judgements")):
        assert tuple(_newest(each, name) for name in ("loans", "fraud", "cards")) == (judgement(3), judgement(2), None)


def test_least_recently_updated_study_is_evicted(tmp_path: Path) -> None:
    judgements = EvaluationStore(tmp_path / "judgements")
    for number in range(MAX_STUDIES + 1):
        _add(judgements, f"study-{number}", number)
        _add(judgements, "loans", number)
    assert judgements.get("study-1") is None
    assert _newest(judgements, "study-2") == judgement(2)
    assert _newest(judgements, "loans") == judgement(MAX_STUDIES)


def test_corrupt_file_yields_empty_store(tmp_path: Path) -> None:
    judgements = EvaluationStore(tmp_path / "judgements")
    _add(judgements, "loans", 1)
    judgements.save()
    (tmp_path / "judgements").write_bytes(b"p2pfl-node judgements 1\n" + bytes(40))
    assert EvaluationStore(tmp_path / "judgements").get("loans") is None


def test_evaluation_stays_in_memory_when_save_fails(tmp_path: Path) -> None:
    judgements = EvaluationStore(tmp_path / "gone" / "judgements")
    _add(judgements, "loans", 1)
    with pytest.raises(StateError):
        judgements.save()
    assert _newest(judgements, "loans") == judgement(1)


def gain(digit: int, own: float) -> Gain:
    together = judgement(digit).metrics
    answer = msgspec.structs.replace(together, accuracy=own)
    return Gain(judgement(digit).model, together, together, answer, saved=0.1, error=0.01)


def test_stores_metrics_per_version_and_gain_of_newest_version(tmp_path: Path) -> None:
    judgements = EvaluationStore(tmp_path / "judgements")
    for digit in (1, 2, 3):
        _add(judgements, "loans", digit)
    judgements.add_gain("loans", gain(2, 0.92))
    judgements.add_gain("loans", gain(1, 0.91))
    _add(judgements, "loans", 4)
    judgements.save()
    found = EvaluationStore(tmp_path / "judgements").get("loans")
    assert found is not None
    assert found.model == judgement(4).model
    assert found.gain == gain(2, 0.92), "a later result for an older version must not replace it"
    assert [answer.accuracy for answer in found.answers.values()] == [0.91, 0.92, 0.9, 0.9]
    _add(judgements, "loans", 2)
    found = judgements.get("loans")
    assert found is not None
    assert found.answers[judgement(2).model].accuracy == 0.92, "after a rollback"
