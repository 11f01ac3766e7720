"""Results of the failover experiment and the learning rate sweep."""

import re

from appliance.demo.experiment import failover, learning_rate
from appliance.demo.experiment.result import Chart
from tests.unit.demo.experiment.sweeps_helpers import KILLS, _trial


def test_failover_result_compares_election_time_with_paper() -> None:
    result = failover.build_result(KILLS, [], data="mnist", seed=3)
    assert result.reached
    assert result.findings[0] == (
        "A new leader after 0.95 s (median of 10 kills; 90 % within 1.30 s, worst 1.40 s); paper: 20 s."
    )
    assert result.tables[0].rows[1] == ("the next committed model", "1.00", "2.12", "3.00", "3.25", "")
    assert result.rows[9] == {"kill": 10, "victim": "node4", "leader_s": 1.4, "model_s": 3.25}


def test_failover_result_fails_on_safety_violation() -> None:
    result = failover.build_result(KILLS, ["a reports multiple leaders in term 3"], data="mnist", seed=3)
    assert not result.reached
    assert re.search(r"a reports multiple leaders .*term 3", result.findings[2])


def test_sweep_reports_best_rate_and_leaves_gap_for_diverged_trial() -> None:
    trials = [_trial(1e-5, 0.2, 0.3), _trial(1e-3, 0.9, 0.95), _trial(1e-2, 0.93, 0.94), _trial(1.0, diverged=True)]
    result = learning_rate.build_result(trials, 2, 1, is_mnist=True)
    assert result.reached
    assert re.search(r"95\.00%.*rate 0\.001.*loss is 0\.0500", result.findings[0])
    assert "30.00% at 1e-05, diverged at 1" in result.findings[1]
    assert result.tables[0].rows[1] == ("0.001", "0.0500", "95.00%", "0.5000", "91.00%")
    assert result.tables[0].rows[3] == ("1", "diverged", "diverged", "", "")
    loss, accuracy = result.figures
    assert isinstance(loss, Chart)
    assert isinstance(accuracy, Chart)
    assert loss.title.startswith("Figure 5: loss")
    assert accuracy.lines[0].y == [30.0, 95.0, 94.0, None]
    assert accuracy.lines[1].y == [91.0, 91.0, 91.0, None]
    assert len(result.rows) == 3 * 3 + 1
    assert [row["participants_accuracy"] for row in result.rows[:3]] == [None, None, 0.91]


def test_best_rate_at_end_of_sweep_is_not_reported_as_optimum() -> None:
    result = learning_rate.build_result([_trial(1e-5, 0.2), _trial(1e-3, 0.9)], 1, 1, is_mnist=False)
    assert not result.reached
    assert "NOT shown" in result.findings[1]
