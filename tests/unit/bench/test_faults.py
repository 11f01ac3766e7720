"""The benchmarks of faulty and of honest sites, on the synthetic table, which needs no data."""

import json

import pytest

from bench import false_alarms, faults

pytestmark = pytest.mark.slow


def test_study_with_a_fault_has_a_result_in_json(monkeypatch, tmp_path):
    monkeypatch.setattr(faults, "ROUNDS", 1)

    result = faults.run_study(tmp_path, "table", faults.FAULTS["none"], "shared", seed=0)

    assert json.loads(json.dumps(result))["limited"] == {}


def test_honest_study_has_a_result_in_json(monkeypatch, tmp_path):
    monkeypatch.setattr(false_alarms, "ROUNDS", 1)
    monkeypatch.setattr(false_alarms, "MODELS", ("table",))

    result = false_alarms.run_study(tmp_path, seed=0)

    assert json.loads(json.dumps(result))["rollbacks"] == []
