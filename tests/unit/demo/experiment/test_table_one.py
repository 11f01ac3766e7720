"""The paper's Table I: aggregation over seeds, and the success criterion."""

import re

import pytest

from appliance.demo.experiment.result import Chart
from appliance.demo.experiment.runner import NODES
from appliance.demo.experiment.table_one import DIGITS, MNIST, Settings, build_result
from tests.unit.demo.experiment.table_one_helpers import GOOD, run


def test_result_compares_mean_over_seeds_with_paper() -> None:
    result = build_result(GOOD, MNIST, is_mnist=True)
    assert result.reached
    assert re.search(r"96\.30% .*2 seeds.*96\.20% to 96\.40%.*paper: 96\.04%", result.findings[0])
    assert "1.90 points above" in result.findings[1]
    assert "(94.40%); paper: 1.47 points, at 94.57%" in result.findings[1]
    assert result.findings[-1].endswith("is reached.")
    rows = {row[0]: row[1:] for row in result.tables[0].rows}
    assert rows["initial global model"] == ("91.10%", "0.00", "0.0890", "0.0000", "91.03%", "2.4663")
    assert rows["node0"] == ("94.30%", "0.14", "0.2000", "0.0000", "94.74%", "")
    assert rows["participants, mean"][:2] == ("94.40%", "0.00")
    assert rows["aggregated"] == ("96.30%", "0.14", "0.0370", "0.0014", "96.04%", "0.72")
    assert rows["gain, points"] == ("1.90", "0.14", "", "", "1.47", "")


@pytest.mark.parametrize(
    ("local_accuracies", "aggregated"),
    [
        pytest.param((0.945,) * 5, 0.9603, id="accuracy"),
        pytest.param((0.949,) * 5, 0.9630, id="gain"),
        pytest.param((0.92,) * 5, 0.9700, id="local accuracy too low to compare"),
        pytest.param((0.955,) * 5, 0.9800, id="local accuracy too high to compare"),
    ],
)
def test_missed_target_is_reported_as_not_reached(local_accuracies: tuple[float, ...], aggregated: float) -> None:
    result = build_result([run(0, local_accuracies, aggregated)], MNIST, is_mnist=True)
    assert not result.reached
    assert result.findings[-1].endswith("is NOT reached.")


def test_figures_from_paper_reach_target() -> None:
    assert build_result([run(0, (0.9474, 0.9489, 0.9423, 0.9441, 0.9458), 0.9604)], MNIST, is_mnist=True).reached


def test_result_on_digits_is_labelled_as_not_mnist() -> None:
    result = build_result(GOOD, DIGITS, is_mnist=False)
    assert any("not MNIST" in finding for finding in result.findings)
    assert not any("target" in finding for finding in result.findings)
    chart = result.figures[0]
    assert isinstance(chart, Chart)
    assert "digits" in chart.title
    assert chart.references == {}


def test_result_has_one_row_per_measurement() -> None:
    result = build_result(GOOD, MNIST, is_mnist=True)
    assert len(result.rows) == 2 * 7
    assert result.rows[1] == {"seed": 0, "model": "node0", "samples": 10_000, "accuracy": 0.942, "loss": 0.2}


@pytest.mark.parametrize("settings", [MNIST, DIGITS])
def test_participant_shards_are_disjoint_from_pretraining_shard(settings: Settings) -> None:
    """Shards are consecutive slices of one permutation: the pretraining shard starts after the fifth participant's."""
    assert NODES / settings.shards <= (settings.start_shards - 1) / settings.start_shards
