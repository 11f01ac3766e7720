"""A study's ``expect``, and a site's ``scale`` and ``offset``."""

import json

import numpy as np
import pandas as pd
import pytest

from appliance.aggregation.model_schema import find_schema_difference
from appliance.analysis.statistics.columns import read_columns
from appliance.analysis.statistics.option_parsing import parse_options as parse_analysis
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, TaskSettings
from appliance.tables.column_mapping import ColumnMapping
from appliance.tables.read_mode import ReadMode
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import find_privacy_conflict, parse_options
from appliance.trainer.process.analysis_loader import load_rows
from appliance.trainer.tabular.dataset import read_dataset
from appliance.trainer.tabular.exported_features import read_features
from appliance.trainer.tabular.schema_check import match_report

KG = {"unit": "kg", "from": 25, "to": 300}


@pytest.fixture
def site(tmp_path):
    def write(x, other=None, **settings):
        path = tmp_path / "t.csv"
        pd.DataFrame({"x": x, "y": np.arange(len(x)) % 2, "other": other}).to_csv(path, index=False)
        return Data("table", path, **settings)

    return write


def training(expected, **more):
    options = {"label": "y", "classes": [0, 1], "numbers": ["x"], "expect": {"x": expected}}
    return TaskSettings("tabular", options=options | more)


def analysis(expected, **more):
    options = {"numbers": ["x"], "analyses": [{"method": "summary"}], "expect": {"x": expected}}
    return TaskSettings("statistics", kind="analysis", options=options | more)


def read(reader, data, expected, **more):
    """Return the last numeric column."""
    if reader == "analysis":
        task = analysis(expected, **more)
        options = parse_analysis(task.options)
        return read_columns(load_rows(task, data), options)[options.numbers[-1]]

    options = parse_options(training(expected, numbers=list(more.get("derived", ["x"])), **more).options)
    mode = ReadMode.PRIVATE_STRICT if reader == "private" else ReadMode.INFERRED
    return read_dataset(data.path, options, ColumnMapping(data), mode).features[:, -1]


every_reader = pytest.mark.parametrize("reader", ["analysis", "training", "private"])


@every_reader
@pytest.mark.parametrize("more", [{}, {"derived": {"same": {"of": "x", "per": 1}}}])
def test_fahrenheit_is_converted_before_the_range_and_derived_columns(site, reader, more):
    data = site([86, 113, 999] * 10, scale={"x": {"C": 5 / 9}}, offset={"x": {"C": -160 / 9}})
    values = read(reader, data, {"unit": "C", "from": 30, "to": 45}, **more)
    np.testing.assert_array_equal(values, [30, 45, np.nan] * 10)


@pytest.mark.parametrize("reader", ["analysis", "training"])
def test_where_sees_converted_values_in_the_range(site, reader):
    data = site([100, 200, 999] * 20, scale={"x": {"kg": 0.5}})
    assert read(reader, data, KG, where={"x": {"from": 80}}).tolist() == [100] * 20


@every_reader
def test_each_study_gets_its_own_unit_or_an_error(site, reader):
    data = site([190] * 20, scale={"x": {"m": 0.01, "cm": 1}})
    assert read(reader, data, {"unit": "m", "to": 1.9})[0] == pytest.approx(1.9)
    assert read(reader, data, {"unit": "cm"})[0] == 190
    assert read(reader, data, {"from": 0})[0] == 190
    with pytest.raises(OperatorError, match="scale"):
        read(reader, data, {"unit": "in"})


@pytest.mark.parametrize(("reader", "kept"), [("analysis", 0), ("training", 0), ("private", 1)])
def test_range_around_one_value_keeps_none_unless_rows_must_be_independent(site, reader, kept):
    values = read(reader, site(range(40)), {"from": 6.5, "to": 7.5})
    assert np.isfinite(values).sum() == kept


@pytest.mark.parametrize("more", [{"where": {"other": {"from": 1}}}, {"split": {"group": "other"}}])
def test_range_with_few_patients_of_a_cohort_or_few_groups_keeps_none(site, more):
    data = site(range(50), other=[0] * 20 + [*range(1, 31)])
    assert np.isnan(read("training", data, {"to": 20}, **more)).all()


def test_read_features_applies_the_range_to_each_of_a_few_rows(site, tmp_path):
    (tmp_path / "m.json").write_text(json.dumps({"task": {"name": "tabular", "options": training(KG).options}}))
    with pytest.warns(UserWarning, match="999"):
        np.testing.assert_array_equal(read_features(tmp_path / "m", site([70, 999]).path), [[70], [np.nan]])


@pytest.mark.parametrize("make", [analysis, training])
def test_review_counts_values_outside_the_range_without_a_problem_for_other_sites(site, make):
    (warning,) = [line for line in match_report(make(KG), site([70] * 30 + [999] * 2)).lines if "999" in line]
    assert "2 of 32" in warning
    assert warning.problem is None


def test_review_prints_labels_beside_counts(site):
    task = analysis(KG, categories={"y": [0, 1]}, labels={"y=1": "male"})
    assert "y: 1 (male) 10" in match_report(task, site([70] * 21)).lines


@every_reader
@pytest.mark.parametrize("cell", ["<100", "> 89"])
def test_value_beyond_a_limit_is_advised_to_become_a_number(site, reader, cell):
    with pytest.raises(OperatorError, match=f'"{cell}" = NUMBER'):
        read(reader, site([70] * 20 + [cell]), KG)
    assert read(reader, site([70] * 20 + [cell], values={"x": {cell: 90}}), KG)[-1] == 90


@pytest.mark.parametrize("expect", [{"y": KG}, {"x": {}}, {"x": {"from": 2, "to": 2}}, {"x": {"min": 1}}, {"x": 5}])
def test_invalid_expectation_is_refused(expect):
    with pytest.raises(OperatorError, match=r"expect\.[xy]"):
        parse_options(training(KG, expect=expect).options)
    with pytest.raises(OperatorError, match=r"expect\.[xy]"):
        parse_analysis(analysis(KG, expect=expect).options)


def test_range_of_the_target_conflicts_with_epsilon():
    options = parse_options({"label": "y", "numbers": ["x"], "range": [0, 300], "expect": {"y": KG}})
    assert "expect.y" in find_privacy_conflict(options)


def test_study_from_a_model_must_keep_its_units():
    kg, same, lb, none = (
        task_type(training(each)).schema() for each in (KG, {"unit": "kg"}, {"unit": "lb"}, {"to": 1})
    )
    assert not find_schema_difference(kg, same)
    assert find_schema_difference(kg, lb)
    assert find_schema_difference(kg, none)
