"""Classification with the task ``tabular``: feature encoding, training, prediction and options."""

from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
import pytest
import torch

from appliance.aggregation.column_statistics import with_statistics
from appliance.aggregation.count_rounding import round_down_count
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, Training
from appliance.tables.table import Table
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.tabular.feature_encoder import Encoder, feature_matrix
from appliance.trainer.tabular.predict import predict
from appliance.trainer.tabular.task import tabular
from appliance.trainer.task import Task
from appliance.trainer.trainer import Trainer

OPTIONS: dict[str, Any] = {
    "label": "repaid",
    "classes": ["no", "yes"],
    "numbers": ["income", "debt"],
    "categories": {"job": ["clerk", "smith", "none"], "town": 8},
    "hidden": [16],
}


def write(path: Path, rows: int = 400, seed: int = 0) -> Path:
    """Write a table of loans: a loan is repaid if income exceeds debt, and every tenth income is missing."""
    random = np.random.default_rng(seed)
    lines = ["income,debt,job,town,repaid"]
    for number in range(rows):
        income, debt = random.normal(50_000, 10_000), random.normal(50_000, 10_000)
        income_text = "" if number % 10 == 9 else f"{income:.0f}"
        job, town = random.choice(["clerk", "Smith", "farmer", "none", "NA"]), random.choice(["Zug", "Bern", ""])
        lines.append(f"{income_text},{debt:.0f},{job},{town},{'Yes' if income > debt else 'no'}")
    path.write_text("\n".join([*lines, ""]))
    return path


def make(path: Path, data: dict[str, Any] | None = None, **options: object) -> Task:
    return tabular(Data("table", path, **(data or {})), OPTIONS | options, path.parent)


def test_encoder_standardizes_numbers_and_one_hot_encodes_categories(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("income,debt,job,town,repaid\n3,NA,Smith,Zug,no\n-1,5,farmer,,yes\n5,5,NONE,Bern,yes\n,5,,ZUG,no\n")
    options = parse_options(OPTIONS)
    encoder = Encoder(options)
    encoder.pooled[2:] = torch.tensor([[1.0, 0.0, 0.0, 0.0], [2.0, 0.0, 0.0, 0.0]])
    encoded = encoder(torch.from_numpy(feature_matrix(Table(path, options.numbers), options)))
    assert encoded.shape == (4, encoder.width) == (4, 2 * 2 + 2 + 4 + 8)
    assert encoded[:, 0].tolist() == [1.0, -1.0, 2.0, 0.0], "standardized; a missing value becomes the mean"
    assert encoded[:, 1].tolist() == [0.0, 5.0, 5.0, 5.0], "not scaled while the standard deviation is unknown"
    assert encoded[:, 4:6].tolist() == [[0, 1], [0, 0], [0, 0], [1, 0]], "missing-value indicators"
    assert encoded[:, 6:10].tolist() == [[0, 1, 0, 0], [0, 0, 0, 1], [0, 0, 1, 0], [0, 0, 0, 0]], "listed, then other"
    towns = encoded[:, 10:]
    assert towns.sum(1).tolist() == [1, 0, 1, 1]
    assert torch.equal(towns[0], towns[3]), "case-insensitive"


def test_bins_encode_the_way_from_the_mean_to_a_value() -> None:
    encoder = Encoder(parse_options({"label": "y", "numbers": ["x"], "numeric_bins": 4}))
    encoded = encoder(torch.tensor([[0.0], [0.75], [-2.25], [1e30], [torch.nan]]))
    assert encoded.shape == (5, encoder.width)
    assert encoded[:, 2:6].tolist() == [[0, 0, 0, 0], [0, 0, 0.5, 0], [-0.5, -1, 0, 0], [0, 0, 1, 1], [0, 0, 0, 0]]


@pytest.mark.parametrize(("classes", "largest"), [(["no", "yes"], 2.87), ([], 10)])
def test_with_bins_only_a_regression_follows_a_heavy_tail(classes, largest) -> None:
    options = {"label": "y", "numbers": ["x"], "numeric_bins": 4} | ({"classes": classes} if classes else {})
    encoded = Encoder(parse_options(options))(torch.tensor([[1e30]]))
    assert encoded.max().item() == pytest.approx(largest, abs=0.01)


def test_column_sums_of_subset_hide_exact_row_count(tmp_path: Path) -> None:
    task = make(write(tmp_path / "t.csv", 1000))
    whole, part = (Trainer(Training(), task, share_subset=subset).column_sums() for subset in (False, True))
    assert {values + missing for values, missing, _, _ in whole.columns} == {len(task.training)}
    assert {values + missing for values, missing, _, _ in part.columns} == {round_down_count(len(task.training))}
    assert len(task.training) != round_down_count(len(task.training))
    assert part.pooled_statistics()[2:] == pytest.approx(whole.pooled_statistics()[2:], rel=0.05)


@pytest.mark.slow
def test_trained_model_predicts_new_file(tmp_path: Path) -> None:
    trainer = Trainer(Training(epochs=8, learning_rate=0.01), make(write(tmp_path / "t.csv", 1000)))
    model = with_statistics(trainer.initial_model(), trainer.column_sums().pooled_statistics())
    trained = trainer.train(model, round=1, stop=Event())
    assert trained is not None
    assert trainer.evaluate(trained.weights).accuracy > 0.85
    new, output = write(tmp_path / "new.csv", 300, seed=1), tmp_path / "predictions.csv"
    counted = predict(OPTIONS, trained.weights, new, output)
    table = Table(output, ["repaid_no", "repaid_yes"])
    predicted, indices = table.categorical_column("repaid_predicted")
    assert output.read_text().splitlines()[1].startswith(f'"{new.read_text().splitlines()[1].split(",")[0]}",')
    truth, rows = Table(new).categorical_column("repaid")
    correct = [predicted[index] == truth[row] for index, row in zip(indices, rows, strict=True)]
    assert np.mean(correct) > 0.85
    assert counted == (300, {name: sum(predicted[index] == name for index in indices) for name in ("no", "yes")})
    probabilities = np.stack([table.numeric_column("repaid_no"), table.numeric_column("repaid_yes")], axis=1)
    assert np.allclose(probabilities.sum(1), 1, atol=1e-5)
    assert [predicted[index] for index in indices] == [["no", "yes"][one] for one in probabilities.argmax(1)]


def test_rows_without_label_are_dropped(tmp_path: Path) -> None:
    path = write(tmp_path / "t.csv", 100)
    text = path.read_text()
    path.write_text(text.replace(",no\n", ",\n"))
    task = make(path, held_out=0.1)
    assert len(task.training) + len(task.held_out) == text.count(",Yes")


def test_class_named_none_is_not_treated_as_missing(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("income,debt,job,town,repaid\n" + "1,2,a,b,None\n1,2,a,b,late\n1,2,a,b,NA\n" * 10)
    task = make(path, classes=["none", "late"])
    assert len(task.training) + len(task.held_out) == 20


def test_separate_validation_file_is_used(tmp_path: Path) -> None:
    others = write(tmp_path / "tests.csv", 30, seed=1)
    task = make(write(tmp_path / "t.csv", 100), {"held_out": others})
    assert (len(task.training), len(task.held_out)) == (100, 30)


def test_class_weights_increase_loss_on_rare_class(tmp_path: Path) -> None:
    path = write(tmp_path / "t.csv", 50)
    outputs, targets = torch.tensor([[5.0, 0.0], [5.0, 0.0]]), torch.tensor([0, 1])
    even, uneven = (make(path, class_weights=weights).loss(outputs, targets) for weights in (None, [1, 9]))
    assert uneven > 1.5 * even


def _load_error(path: Path, data: dict[str, Any] | None = None, **options: object) -> str:
    with pytest.raises(OperatorError) as raised:
        make(path, data, **options)
    return str(raised.value).replace(f"{path}", "FILE")


def test_table_that_does_not_match_study_is_rejected(tmp_path: Path) -> None:
    path = write(tmp_path / "t.csv", 40)
    path.write_text(path.read_text() + "1,2,a,b,perhaps\n")
    assert _load_error(path) == (
        "FILE: line 42: repaid is 'perhaps', but the study lists only no, yes. If it is another class, the study must "
        "list it: study new --class. If this site uses different codes for the listed "
        'values, map them in node.toml, under this data: values.repaid = {perhaps = "..."}'
    )
    assert _load_error(path, numbers=["incom"]).startswith("FILE has no column incom; it has income, debt")
    assert _load_error(path, label="town", classes=["Bern", "Zug"], numbers=["job"], categories={}).startswith(
        "FILE: line 2: job is not a number: "
    )
    write(path, 1)
    assert _load_error(path) == "FILE has 1 rows, too few for each shard's training and validation sets"
    path.write_text("income,debt,job,town,repaid\n1,2,a,b,\n")
    assert _load_error(path) == "FILE: no row has a value of repaid"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"numbers": [], "categories": {}}, "numbers and categories are missing"),
        ({"numbers": ["income", "Repaid"]}, "label, numbers and categories: repaid is listed twice"),
        ({"classes": ["1", "1.0"]}, "classes: 1 is listed twice"),
        ({"categories": {"job": ["a", "a "]}}, "categories.job: a is listed twice"),
        ({"categories": {"job": 1}}, "categories.job: must be an integer >= 2"),
        ({"class_weights": [1.0]}, "class_weights: must be 2 numbers, one for each class"),
        ({"Hiden": [8]}, "task.options.Hiden: unknown key; did you mean hidden?"),
        ({"classes": ["yes"]}, "classes: has 1 entries; at least 2"),
        ({"classes": [*range(257)]}, "classes: has 257 entries; at most 256"),
        ({"numbers": [f"n{n}" for n in range(2001)]}, "numbers: has 2001 entries; at most 2000"),
        ({"categories": {"job": [*range(1001)]}}, "categories.job: has 1001 entries; at most 1000"),
        ({"classes": "yes"}, "classes: must be a list"),
        ({"columns": {}}, "columns: unknown key"),
    ],
)
def test_invalid_options_are_rejected(options: dict[str, object], message: str) -> None:
    with pytest.raises(OperatorError) as raised:
        parse_options(OPTIONS | options)
    assert str(raised.value).startswith("task.options")
    assert message in str(raised.value)
