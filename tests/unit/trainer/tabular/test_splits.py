"""Validation splits by group and by time, and the bounds of a regression target."""

import datetime as dt

import numpy as np
import pytest
import torch

from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data
from appliance.task_types.tabular_options import find_privacy_conflict, parse_options
from appliance.trainer.tabular.task import tabular

OPTIONS = {"label": "sick", "classes": ["no", "yes"], "numbers": ["number", "day"]}
FIRST_DAY = dt.date(2024, 1, 1)


def visits(patients, seed=0):
    """Return rows of (patient, day). The features repeat both, so that a test can tell where each row went."""
    rng = np.random.default_rng(seed)
    rows = [(patient, int(day)) for patient in patients for day in rng.integers(0, 366, rng.integers(1, 8))]
    return [rows[index] for index in rng.permutation(len(rows))]


def write(path, rows, name=lambda patient: 90000000000000000 + patient):
    lines = [
        f"{name(patient)},{FIRST_DAY + dt.timedelta(day)},{patient},{day},{'yes' if patient % 2 else 'no'}"
        for patient, day in rows
    ]
    path.write_text("\n".join(["patient,admitted,number,day,sick", *lines, ""]))
    return path


def load(path, held_out_file=None, **options):
    return tabular(Data("table", path, held_out_file), OPTIONS | options, path.parent)


def sides(task, column):
    return [set(rows.features[:, column].int().tolist()) for rows in (task.training, task.held_out)]


def test_a_patient_is_on_one_side_at_every_site(tmp_path):
    tasks = [
        load(
            write(tmp_path / f"{site}.csv", visits(range(300 * site, 300 * site + 600), site)),
            split={"group": "patient"},
        )
        for site in range(2)
    ]
    training, validation = (set().union(*each) for each in zip(*(sides(task, 0) for task in tasks), strict=True))
    assert not training & validation
    assert len(training) + len(validation) == 900
    assert len(validation) / 900 == pytest.approx(0.2, abs=0.04)


def test_without_a_split_a_patient_is_on_both_sides(tmp_path):
    assert set.intersection(*sides(load(write(tmp_path / "t.csv", visits(range(100)))), 0))


def test_latest_rows_are_held_out(tmp_path):
    rows = visits(range(500))
    task = load(write(tmp_path / "t.csv", rows), split={"time": "admitted"}, held_out=0.3)
    training, validation = sides(task, 1)
    assert max(training) < min(validation)
    assert len(task.held_out) / len(rows) == pytest.approx(0.3, abs=0.01)


@pytest.mark.parametrize("split", [{"time": "admitted", "start": "2024-07-01"}, {"time": "day", "start": 182}])
def test_validation_set_begins_at_start(tmp_path, split):
    rows = [(day, day) for day in range(366)]
    assert sides(load(write(tmp_path / "t.csv", rows), split=split), 1) == [set(range(182)), set(range(182, 366))]


def test_with_group_and_time_the_first_row_places_a_patient(tmp_path):
    rows = [(1, 10), (1, 300), (2, 200), (2, 310), (3, 20)]
    task = load(write(tmp_path / "t.csv", rows), split={"group": "patient", "time": "admitted", "start": "2024-07-01"})
    assert sides(task, 0) == [{1, 3}, {2}]


def test_rows_without_a_group_are_left_out_with_a_warning(tmp_path):
    path = write(tmp_path / "t.csv", [(patient, 0) for patient in range(100)], lambda each: each if each > 2 else "")
    task = load(path, split={"group": "patient"})
    assert set.union(*sides(task, 0)) == set(range(3, 100))
    assert any(note.startswith("WARNING: 3 rows") and "line 2" in note for note in task.notes)


def test_split_that_leaves_a_set_empty_is_an_error(tmp_path):
    with pytest.raises(OperatorError, match=r"split .* training set"):
        load(write(tmp_path / "t.csv", visits(range(50))), split={"time": "admitted", "start": "2030-01-01"})


@pytest.mark.parametrize("split", [{"group": "patient"}, {"time": "admitted"}])
def test_separate_validation_file_that_overlaps_is_reported(tmp_path, split):
    training = write(tmp_path / "t.csv", [(day, day) for day in range(50)])
    for first, warnings in ((50, 0), (47, 1)):
        validation = write(tmp_path / "v.csv", [(day, day) for day in range(first, 90)])
        assert sum("WARNING: 3 " in note for note in load(training, validation, split=split).notes) == warnings


def test_earlier_validation_file_is_reported_although_its_patients_are_new(tmp_path):
    training = write(tmp_path / "t.csv", [(day, 100 + day) for day in range(50)])
    validation = write(tmp_path / "v.csv", [(100 + day, day) for day in range(20)])
    notes = load(training, validation, split={"group": "patient", "time": "admitted"}).notes
    assert sum("WARNING: 20 rows" in note for note in notes) == 1


def test_validation_only_site_evaluates_all_its_rows(tmp_path):
    path = write(tmp_path / "t.csv", [(day, day) for day in range(50)])
    for task in (load(path), load(path, path)):
        assert sorted(task.with_all_rows_held_out().held_out.features[:, 0].tolist()) == [*range(50)]


@pytest.mark.parametrize(
    "options",
    [
        {"split": {}},
        {"split": {"group": "patient", "start": 3}},
        {"split": {"group": "Sick"}},
        {"split": {"time": "admitted", "start": "1 July"}},
        {"split": {"time": "admitted", "start": "2024-07-01"}, "held_out": 0.3},
        {"split": {"by": "patient"}},
    ],
)
def test_invalid_split_is_rejected(options):
    with pytest.raises(OperatorError, match=r"task\.options\.(split|held_out)"):
        parse_options(OPTIONS | options)


@pytest.mark.parametrize(
    ("split", "is_allowed"),
    [
        ({"group": "patient"}, True),
        ({"time": "day", "start": 0}, True),
        ({"time": "day"}, False),
        ({"time": "day", "start": 5, "group": "patient"}, False),
    ],
)
def test_differential_privacy_needs_a_split_that_places_each_row_alone(split, is_allowed):
    assert (not find_privacy_conflict(parse_options(OPTIONS | {"split": split}))) == is_allowed


def costs(tmp_path, **options):
    rng = np.random.default_rng(0)
    rows = np.column_stack([rng.normal(size=300), rng.lognormal(3, 1.2, 300) * (rng.random(300) < 0.7)])
    np.savetxt(tmp_path / "costs.csv", rows, "%.2f", ",", header="age,cost", comments="")
    return tabular(Data("table", tmp_path / "costs.csv"), {"label": "cost", "numbers": ["age"]} | options, tmp_path)


@pytest.mark.parametrize(
    ("bounds", "low", "high"), [({"min": 0}, 0, 1030), ({"max": 50}, -970, 50), ([0, 50], 0, 50), (None, -970, 1030)]
)
def test_predictions_and_metrics_respect_the_bounds(tmp_path, bounds, low, high):
    task = costs(tmp_path, **({"range": bounds} if bounds else {}))
    network = task.network().requires_grad_(False)
    network.encoder.pooled[2:, -1] = torch.tensor([30.0, 100.0])
    network.layers[-1].weight.zero_()
    network.layers[-1].bias.copy_(torch.tensor([-10.0, -10.0, 10.0]))
    outputs, targets = network(task.held_out.features), task.held_out.targets

    assert task.answers(outputs).unique(dim=0).tolist() == [[low, low, high]]
    assert task.metrics["rows in range"](outputs, targets).all()
    errors = 100 * task.metrics["absolute error in spreads"](outputs, targets)
    assert torch.allclose(errors, targets - low, atol=1e-3)


@pytest.mark.parametrize(
    ("options", "word"), [({}, "min = 0"), ({"range": [0, 50]}, "clipped"), ({"range": {"min": 0}}, "")]
)
def test_missing_bound_and_clipped_targets_are_reported(tmp_path, options, word):
    warnings = [note for note in costs(tmp_path, **options).notes if note.startswith("WARNING")]
    assert [word in text for text in warnings] == ([True] if word else [])


@pytest.mark.parametrize("bounds", [{}, {"min": 5, "max": 5}, {"min": 1e20}, {"low": 0}])
def test_invalid_bounds_are_rejected(bounds):
    with pytest.raises(OperatorError, match=r"task\.options\.range"):
        parse_options({"label": "cost", "numbers": ["age"], "range": bounds})
