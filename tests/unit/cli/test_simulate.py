"""``p2pfl-node simulate``: federated training with many sites on one machine."""

from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import joblib
import numpy as np
import pytest
from click.testing import CliRunner, Result

from appliance.aggregation.serialization import parse_model, read_network_layout
from appliance.cli.main import main
from appliance.protocol.settings import Aggregation, Data, Privacy, TaskSettings, Training
from appliance.protocol.study import Study
from appliance.simulation.simulation import Simulation

pytestmark = pytest.mark.slow

OPTIONS: dict[str, object] = {"label": "paid", "classes": ["no", "yes"], "numbers": ["income", "debt"], "hidden": [8]}
LOANS = Study(
    "loans",
    task=TaskSettings("tabular", "table", options=OPTIONS),
    training=Training(learning_rate=0.02),
    privacy=Privacy("sealed"),
)


@pytest.fixture(autouse=True)
def threads() -> Iterator[None]:
    """Run sites as threads: each worker process would have to import PyTorch."""
    with joblib.parallel_config("threading"):
        yield


@pytest.fixture
def banks(tmp_path: Path) -> list[Data]:
    """Three non-IID tables: the mean income rises from one bank to the next."""
    rng, datasets = np.random.default_rng(0), []
    for bank in range(3):
        income, debt = rng.normal(30 + 30 * bank, 10, 400), rng.normal(60, 20, 400)
        rows = [f"{a:.3f},{b:.3f},{'yes' if a > b else 'no'}" for a, b in zip(income, debt, strict=True)]
        datasets.append(Data("table", tmp_path / f"bank{bank}.csv"))
        (tmp_path / f"bank{bank}.csv").write_text("\n".join(["income,debt,paid", *rows]))
    return datasets


def test_simulation_pools_column_statistics_and_converges_reproducibly(banks: list[Data], tmp_path: Path) -> None:
    simulation = Simulation(LOANS, banks, tmp_path)
    pooled = parse_model(simulation.initial_model, read_network_layout(simulation.initial_model))["0.pooled"]
    assert pooled[0, 0] == 930, "about 80 % of the rows, rounded down"
    assert pooled[2:, 0].tolist() == [60, 28], "the mean of all banks, and their deviation of about 26.5, rounded up"
    curve = list(simulation.run(6, Aggregation()))
    assert len(curve) == 7
    assert {metrics.samples for metrics in curve} == {264}
    assert curve[-1].accuracy > max(0.9, curve[0].accuracy)
    assert [metrics.accuracy for metrics in simulation.run(6, Aggregation())] == [each.accuracy for each in curve]


def test_centralized_baseline_beats_worst_local_only_baseline(banks: list[Data], tmp_path: Path) -> None:
    simulation = Simulation(LOANS, banks, tmp_path)
    everything = tmp_path / "all.csv"
    tables = [bank.path.read_text().splitlines() for bank in banks if bank.path]
    everything.write_text("\n".join([tables[0][0], *(row for table in tables for row in table[1:])]))
    local_only, pooled = simulation.train_local_only(6), simulation.train_centralized(Data("table", everything), 6)
    assert len(local_only) == 3
    assert pooled.accuracy > 0.9 > min(each.accuracy for each in local_only)


# --- the command ------------------------------------------------------------------------------------------------------


def _run(folder: Path, text: str, *words: str) -> Result:
    file = folder / "study.toml"
    file.write_text(text)
    return CliRunner(env={"COLUMNS": "80"}).invoke(main, ["simulate", str(file), *words])


@pytest.mark.release
def test_strategies_are_compared_round_by_round(tmp_path: Path) -> None:
    """Also works with sites so small that real ones would withhold their validation metrics."""
    words = ["--sites", "60", "--alpha", "0.5", "--strategy", "mean", "--strategy", "median"]
    result = _run(tmp_path, 'name = "digits"\n[rounds]\nlast = 3', *words)
    assert result.exit_code == 0, result.output
    table, _, note = result.stdout.partition("These figures include")
    assert "site19" in note
    title, headings, _, *rows = table.splitlines()
    assert title == "digits on 60 sites: accuracy on all validation samples"
    assert headings.split() == ["after", "round", "mean", "median"]
    numbers = [[float(number) for number in row.split()] for row in rows]
    assert [row[0] for row in numbers] == [0, 1, 2, 3]
    assert numbers[0][1] == numbers[0][2] < 0.3 < numbers[3][1]


def test_simulate_reports_benefit_of_federation_per_site_only_with_alone(banks: list[Data], tmp_path: Path) -> None:
    text = "\n".join(
        [
            'name = "loans"\n[task]\nname = "tabular"\n[task.options]\nlabel = "paid"\nclasses = ["no", "yes"]',
            'numbers = ["income", "debt"]\n[training]\nlearning_rate = 0.02\n[rounds]\nlast = 4',
        ]
    )
    (tmp_path / "few.csv").write_text("\n".join((tmp_path / "bank0.csv").read_text().splitlines()[:11]))
    tables = [*(bank.path for bank in banks), tmp_path / "few.csv"]
    sites = [f"--data=table:{table}" for table in tables]
    with mock.patch.object(Simulation, "gains", side_effect=AssertionError("nobody has asked for local models")):
        assert "--alone" in _run(tmp_path, text, *sites).stdout

    result = _run(tmp_path, text, *sites, "--alone")
    assert result.exit_code == 0, result.output
    title, headings, _, *rows = result.stdout.partition("\n\n")[2].splitlines()
    assert title == "Benefit of federation per site: accuracy on its own validation set"
    assert headings.split() == ["site", "samples", "local", "only", "global", "personalized", "loss", "reduction"]
    found = {row.split()[0]: row.split()[1:] for row in rows}
    assert [*found][:4] == ["bank0", "bank1", "bank2", "few"]
    for bank in banks:
        assert bank.path is not None
        count, *accuracies, saved, _, error = found[bank.path.stem]
        assert 300 < int(count) < 340
        assert all(0.7 < float(accuracy) <= 1 for accuracy in accuracies)
        assert abs(float(saved)) < 1
        assert 0 < float(error) < 0.2
    assert "too few" in " ".join(rows)


def test_simulate_names_limited_site_only_for_strategy_that_is_summed(tmp_path: Path) -> None:
    text = 'name = "a"\n[task]\nname = "cnn"\n[privacy]\nexchange = "sum"\nsite_metrics = "shared"'
    words = ["--sites", "3", "--rounds", "1", "--strategy", "mean", "--strategy", "median"]
    with mock.patch("appliance.simulation.leader.limited_sites", return_value=["site1"]):
        result = _run(tmp_path, text, *words)
    assert result.exit_code == 0, result.output
    assert [line.partition(":")[0] for line in result.stdout.splitlines() if "site1" in line] == ["mean"]


@pytest.mark.parametrize(
    ("text", "words", "expected"),
    [
        ('name = "a"', ["--sites", "4", "--strategy", "krum"], "krum needs 5 sites to tolerate 1 "),
        ('name = "a"\nrounds.validation_only = ["b"]\nprivacy.exchange = "sum"', [], "rounds.validation_only: simul"),
        ('name = "a"', ["--sites", "9999"], "data.shards is 9999, but digits has only 1437"),
        ('name = "a"\n[task]\nname = "tabular"', [], "task.options: "),
        ('name = "a"\nprivacy.exchange = "sum"\ndelivery.compression = "int8"', ["--sites", "33"], "too narrow"),
        ('name = "A"', [], "name: "),
        ('name = "a"', ["--alone"], "--alone needs several sites"),
        ('name = "a"', ["--data", "digits", "--data", "table:a.csv"], "--data can be repeated only with one kind"),
        ('name = "a"\ninitial = "m"\n[rounds]\nlast = 0', [], "initial: "),
    ],
)
def test_simulate_rejects_invalid_study_or_options(tmp_path: Path, text: str, words: list[str], expected: str) -> None:
    result = _run(tmp_path, text, *words)
    assert result.exit_code == 1, result.output
    assert result.stderr.count("\n") == 1
    assert expected in result.stderr
