"""The five-bank fraud demo on a small dataset. This checks its events, not its metrics."""

from pathlib import Path

import pytest
from rich.console import Console

from appliance.demo.fraud import payments, scenario


@pytest.mark.release
def test_fraud_demo_trains_and_survives_leader_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payments, "TRAIN_SIZE", 4000)
    monkeypatch.setattr(payments, "VALIDATION_SIZE", 1000)
    monkeypatch.setattr(scenario, "ROUNDS", 3)
    monkeypatch.setattr(scenario, "KILL_ROUNDS", (2,))
    banks = scenario.write_datasets(tmp_path / "payments", seed=1)
    lines: list[str] = []
    lineage = scenario.train_federated(tmp_path / "cluster", banks, lines.append)
    assert [entry.version for entry in lineage] == [0, 1, 2, 3, 4], (
        "the initial model, the statistics round and 3 training rounds"
    )
    assert lineage[-1].metrics is not None
    # The killed leader may be back too late for the last of these short rounds.
    assert lineage[-1].metrics.samples in {4000, 5000}, "it is evaluated on all of the banks' validation rows"
    assert sum("kill -9" in line for line in lines) == 1
    assert lineage[-1].term > lineage[1].term

    local_only, centralized = scenario.train_baselines(tmp_path / "payments", banks)
    console = Console(width=80)
    with console.capture() as capture:
        console.print(scenario.comparison_table(local_only, 0.5, centralized))
    text = capture.get()
    assert "bank 5 alone" in text
    assert max(map(len, text.splitlines())) <= 80
