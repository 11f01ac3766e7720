"""Training selects the rows that an analysis counts, and a selection can't test for one patient."""

import json

import numpy as np
import pandas as pd
import pytest
from msgspec.structs import replace

from appliance.aggregation.model_schema import find_schema_difference
from appliance.analysis.statistics import option_parsing
from appliance.analysis.statistics.columns import read_columns
from appliance.common.data_problems import DataError
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.review.cohort import cohort_risks
from appliance.tables.errors import SmallCohortError
from appliance.tables.read_mode import ReadMode
from appliance.tables.report_lines import WarningLine
from appliance.task_types.registry import task_type
from appliance.task_types.tabular_options import parse_options
from appliance.trainer.process.analysis_loader import load_rows
from appliance.trainer.tabular.exported_features import read_features
from appliance.trainer.tabular.schema_check import match_report
from appliance.trainer.tabular.task import tabular
from tests.unit.trainer.tabular.predict_helpers import run

ROWS = np.arange(200)
OPTIONS = {"label": "y", "classes": ["no", "yes"], "numbers": ["x"], "hidden": []}
ELDERLY = {"age": {"from": 65}}
DERIVED = {
    "decades": {"of": "age", "per": 10},
    "band": {"of": "age", "cuts": [65], "names": ["young", "old"]},
    "late": {"of": "stage", "merge": [[0], [1, 2]], "names": ["no", "yes"]},
    "year": {"of": "seen", "cuts": ["2021-01-01"], "names": ["2020", "2021"]},
}

pytestmark = pytest.mark.slow


def patients(zone="Europe/Berlin"):
    """``x`` is the row's number. Row 100 is seen at midnight of 1 January 2021."""
    columns = {"x": ROWS, "age": 20 + ROWS % 70, "stage": ROWS % 3, "y": np.where(ROWS % 2, "yes", "no")}
    columns["dose"] = np.where(ROWS < 80, 0.1, 0.100000001)  # equal as float32
    columns["month"] = [f"{1 + row % 5:02}" for row in ROWS]
    columns["seen"] = pd.date_range("2020-09-23", periods=len(ROWS), tz=zone)
    return pd.DataFrame(columns)


def write(tmp_path, frame, suffix="csv"):
    path = tmp_path / f"rows.{suffix}"
    getattr(frame, f"to_{suffix}")(path, index=False)
    return Data(source="table", path=path)


def load(data, mode=ReadMode.INFERRED, **options):
    return tabular(data, OPTIONS | options, data.path.parent, mode)


def features(task):
    rows = np.concatenate([task.training.features, task.held_out.features])
    return rows[rows[:, 0].argsort()]


def warned(lines, word):
    return any(isinstance(line, WarningLine) and word in line for line in lines)


def counted(data, where):
    options = {"numbers": ["age", "dose", "month", "seen"], "categories": {"stage": [0, 1, 2]}}
    options |= {"where": where, "derived": DERIVED, "analyses": [{"method": "count"}]}
    rows = load_rows(TaskSettings(name="statistics", options=options), data)
    return read_columns(rows, option_parsing.parse_options(options)).index.tolist()


@pytest.mark.parametrize(
    ("where", "expected"),
    [
        (ELDERLY, ROWS % 70 >= 45),
        ({"decades": {"from": 6.5}}, ROWS % 70 >= 45),
        ({"band": ["old"], "late": ["yes"]}, (ROWS % 70 >= 45) & (ROWS % 3 > 0)),
        ({"stage": [0, 2]}, ROWS % 3 != 1),
        ({"month": [1]}, ROWS % 5 == 0),
        ({"dose": {"to": 0.1}}, ROWS < 80),
        ({"seen": {"from": "2021-01-01T00:00Z"}}, ROWS > 100),
    ],
)
def test_training_has_the_rows_that_an_analysis_counts(tmp_path, where, expected):
    data = write(tmp_path, patients())
    trained = features(load(data, where=where, derived=DERIVED))[:, 0].tolist()
    assert trained == counted(data, where) == ROWS[expected].tolist()


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/St_Johns", "Asia/Kolkata", None])
def test_date_is_compared_in_the_zone_of_its_column(tmp_path, zone, suffix):
    frame = patients(zone)
    frame.loc[99, "seen"] += pd.Timedelta(hours=23, minutes=59)
    frame.loc[0, "seen"] = pd.NaT
    data = write(tmp_path, frame, suffix)

    assert counted(data, {"seen": {"to": "2020-12-31"}}) == list(range(1, 100))
    assert counted(data, {"seen": ["2021-01-01"]}) == [100]
    assert counted(data, {"year": ["2021"]}) == list(range(100, 200))
    assert features(load(data, where={"seen": {"from": "2021-01-01"}}))[:, 0].tolist() == list(range(100, 200))


@pytest.mark.parametrize("where", [{"seen": {"from": 2021}}, {"age": {"to": "2021-01-01"}}])
def test_dates_are_not_compared_with_numbers(tmp_path, where):
    with pytest.raises(OperatorError, match="holds"):
        load(write(tmp_path, patients()), where=where)


@pytest.mark.parametrize("split", [{"columns": ["x", "age"]}, {"group": "x"}, {"time": "seen"}])
def test_cohort_keeps_the_sides_of_the_whole_table(tmp_path, split):
    data = write(tmp_path, patients())
    whole = load(data, split=split).held_out.features[:, 0].tolist()
    cohort = load(data, split=split, where=ELDERLY).held_out.features[:, 0].tolist()
    assert cohort == [row for row in whole if row % 70 >= 45]


@pytest.mark.parametrize("mode", list(ReadMode))
def test_derived_features_are_computed_and_undefined_values_are_missing(tmp_path, mode):
    derived = DERIVED | {"log": {"of": "x", "transform": "log"}}
    categories = {"late": ["yes", "no"], "year": [2020, 2021]}
    data = write(tmp_path, patients())
    task = load(data, mode, derived=derived, numbers=["x", "decades", "log"], categories=categories)

    expected = [ROWS, patients().age / 10, [np.nan, *np.log(ROWS[1:])], 2 - (ROWS % 3 > 0), 1 + (ROWS >= 100)]
    np.testing.assert_allclose(features(task).T, expected, rtol=1e-6)
    assert warned(task.notes, "log")


def test_label_can_be_derived(tmp_path):
    data = write(tmp_path, patients())
    classes = load(data, label="late", derived=DERIVED).training
    assert classes.targets.tolist() == (classes.features[:, 0] % 3 > 0).tolist()

    numbers = tabular(data, {"label": "decades", "numbers": ["x"], "derived": DERIVED}, tmp_path).training
    np.testing.assert_allclose(numbers.targets, 2 + numbers.features[:, 0] % 70 / 10, rtol=1e-6)


def test_value_outside_the_expected_range_is_not_in_the_cohort(tmp_path):
    task = load(write(tmp_path, patients()), where=ELDERLY, expect={"age": {"to": 79}})
    assert features(task)[:, 0].tolist() == [row for row in ROWS if 45 <= row % 70 < 60]


def test_small_cohort_fails_like_an_empty_one(tmp_path):
    frame = patients()
    frame.loc[199, "y"] = "unknown"
    data = write(tmp_path, frame)

    messages = set()
    for first in (500, 199, 198, 191):
        with pytest.raises(SmallCohortError) as error:
            load(data, where={"x": {"from": first}})
        messages.add(str(error.value))
    assert len(messages) == 1

    review = match_report(TaskSettings(name="tabular", options=OPTIONS | {"where": {"x": [198]}}), data).lines
    assert warned(review, error.value.reason)


def test_each_class_needs_ten_rows(tmp_path):
    data = write(tmp_path, patients())
    assert len(features(load(data, where={"x": {"to": 19}}))) == 20
    with pytest.raises(SmallCohortError):
        load(data, where=ELDERLY, classes=["no", "yes", "elsewhere"])
    with pytest.raises(SmallCohortError):
        load(data, where={"x": {"to": 18}})

    for cut in (89, 500):
        with pytest.raises(SmallCohortError):
            load(data, label="oldest", derived={"oldest": {"of": "age", "cuts": [cut], "names": ["no", "yes"]}})


def test_many_rows_of_few_patients_are_too_few(tmp_path):
    data = write(tmp_path, patients().assign(patient=ROWS // 10))
    with pytest.raises(SmallCohortError):
        load(data, where={"patient": {"to": 8}}, split={"group": "patient"})


def test_unknown_class_fails_only_with_ten_rows_in_the_cohort(tmp_path):
    frame = patients()
    frame.loc[150:, "y"] = "unknown"
    data = write(tmp_path, frame)

    assert not warned(load(data, where={"y": ["no", "yes"]}).notes, "unknown")
    assert warned(load(data, where={"x": {"to": 158}}).notes, "unknown")
    with pytest.raises(DataError) as error:
        load(data, where={"x": {"to": 159}})
    assert error.value.problem == "unknown-class"


def test_small_complement_is_told_only_to_the_site(tmp_path):
    notes = load(write(tmp_path, patients()), where={"x": {"from": 1}}).notes
    assert warned(notes, "cohort")
    assert not any(getattr(note, "problem", None) for note in notes)


def test_derived_group_of_one_row_trains_like_an_empty_one(tmp_path):
    data = write(tmp_path, patients())
    names = ["before", "target", "after"]

    def probe(cuts, mode=ReadMode.INFERRED):
        return load(data, mode, derived={"g": {"of": "x", "cuts": cuts, "names": names}}, categories={"g": names})

    present = probe([50, 51])
    np.testing.assert_array_equal(features(present), features(probe([50.5, 51])))
    assert warned(present.notes, "target")
    # With differential privacy, a row must not depend on the others.
    assert features(probe([50, 51], ReadMode.PRIVATE))[50, 1] == 2


@pytest.mark.parametrize("options", [{"where": ELDERLY}, {"label": "late", "derived": DERIVED}])
def test_selection_is_refused_with_epsilon(tmp_path, options):
    task = TaskSettings(name="tabular", options=OPTIONS | options)
    with pytest.raises(OperatorError, match="epsilon"):
        task_type(task).validate(Study("private", task=task, privacy=Privacy("sealed", epsilon=1.0)))
    with pytest.raises(OperatorError, match="epsilon"):
        load(write(tmp_path, patients()), ReadMode.PRIVATE, **options)


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"where": {"age": 65}}, "where.age"),
        ({"where": {"band": ["middle"]}}, "where.band"),
        ({"numbers": ["band"]}, "derived.band"),
        ({"categories": {"band": ["old"]}}, "derived.band"),
        ({"categories": {"decades": 4}}, "categories.decades"),
        ({"label": "late", "numbers": ["stage"]}, "derived"),
        ({"split": {"group": "band"}}, "split"),
        ({"derived": {"x": {"of": "x", "per": 2}}}, "derived.x"),
        ({"derived": {"x": {"of": "a", "merge": [[[1]], [{}]]}}}, "categories.a"),
    ],
)
def test_invalid_option_is_named(options, key):
    with pytest.raises(OperatorError, match=f"^task.options.{key}:"):
        parse_options(OPTIONS | {"derived": DERIVED} | options)


def test_initial_model_may_have_another_cohort_but_no_other_definition():
    options = OPTIONS | {"numbers": ["decades"], "derived": DERIVED}
    model = parse_options(options).schema
    assert not find_schema_difference(model, parse_options(options | {"where": {"band": ["old"]}}).schema)
    for derived in ({}, {"decades": {"of": "age", "per": 5}}):
        assert "decades" in find_schema_difference(model, parse_options(options | {"derived": derived}).schema)


@pytest.mark.parametrize("columns", [["age", "x"], ["age", "x", "stage"]])
def test_prediction_keeps_and_marks_the_rows_outside_the_cohort(tmp_path, columns):
    frame = patients()[columns]
    data = write(tmp_path, frame)
    options = OPTIONS | {"label": "late", "numbers": ["decades"], "derived": DERIVED}
    options["where"] = ELDERLY | {"stage": [0, 1, 2]}

    lines = run(data.path, tmp_path / "out.csv", options)
    written = pd.read_csv(tmp_path / "out.csv")
    assert written.late_in_cohort.tolist() == (frame.age >= 65).tolist()
    np.testing.assert_allclose(written.late_yes, 1 / (1 + np.exp(-frame.age / 10)), atol=1e-5)
    assert warned(lines, "cohort")
    if "stage" in columns:
        events = ((frame.age >= 65) & (frame.stage > 0)).sum()
        assert any(f"{events} of {events} rows" in line for line in lines)

    (tmp_path / "model.json").write_text(json.dumps({"task": {"name": "tabular", "options": options}}))
    with pytest.warns(UserWarning, match="cohort"):
        inputs = read_features(tmp_path / "model", data.path)
    np.testing.assert_allclose(inputs[:, 0], frame.age / 10, rtol=1e-6)


def test_review_compares_the_cohorts_of_one_dataset():
    whole = Study("whole", task=TaskSettings(name="tabular", options=OPTIONS))
    elderly = Study("elderly", task=TaskSettings(name="tabular", options=OPTIONS | {"where": ELDERLY}))

    assert not any(topic.texts for topic in cohort_risks(whole, [whole]))
    assert "whole" in cohort_risks(elderly, [whole, elderly])[-1].texts[0]
    assert [topic.heading for topic in cohort_risks(elderly, [elderly]) if topic.texts] == ["by comparison"]
    assert cohort_risks(whole, [whole, elderly])[-1].texts == ["elderly: age from 65"]


def review(data, **options):
    return match_report(TaskSettings(name="tabular", options=OPTIONS | options), data).lines


LAST_PATIENT = {"last": {"of": "patient", "cuts": [19], "names": ["no", "yes"]}}


@pytest.mark.parametrize(
    "options",
    [
        OPTIONS | {"where": {"patient": [3]}, "classes": ["a", "b"]},
        OPTIONS | {"label": "last", "derived": LAST_PATIENT},
        {"label": "x", "numbers": ["age"], "expect": {"x": {"to": 89}}},
    ],
)
def test_minimum_counts_patients_in_training_and_in_the_review(tmp_path, options):
    data = write(tmp_path, patients().assign(patient=ROWS // 10))
    options = options | {"split": {"group": "patient"}}
    with pytest.raises(SmallCohortError) as error:
        tabular(data, options, tmp_path)
    assert warned(match_report(TaskSettings(name="tabular", options=options), data).lines, error.value.reason)


def test_derived_group_of_one_patient_is_merged(tmp_path):
    data = write(tmp_path, patients().assign(patient=ROWS // 10))
    options = {"derived": LAST_PATIENT, "categories": {"last": ["no", "yes"]}, "split": {"group": "patient"}}
    assert set(features(load(data, **options))[:, 1]) == {1}
    assert warned(review(data, **options), "last")


def test_review_reads_the_validation_file(tmp_path):
    validation = write(tmp_path, patients().assign(x=999), "parquet")
    data = replace(write(tmp_path, patients()), held_out=validation.path)
    assert warned(review(data, expect={"x": {"to": 300}}), "such as 999")


def test_site_is_warned_of_many_rows_without_a_value_of_the_condition(tmp_path):
    data = write(tmp_path, patients().assign(age=np.where(ROWS < 170, np.nan, 70)))
    assert warned(review(data, where=ELDERLY), "170 of 200")


@pytest.mark.parametrize(
    ("column", "cut", "warns"), [("seen", 2021, True), ("x", "2021-01-01", True), ("seen", "2021-01-01", False)]
)
@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_private_site_is_warned_of_a_cut_of_the_wrong_type(tmp_path, suffix, column, cut, warns):
    derived = {"d": {"of": column, "cuts": [cut], "names": ["a", "b"]}}
    task = load(write(tmp_path, patients(), suffix), ReadMode.PRIVATE, derived=derived, categories={"d": ["a", "b"]})
    assert warned(task.notes, f": {column} holds") == warns


def test_optional_derived_feature_leaves_other_features_required(tmp_path):
    data = write(tmp_path, patients().drop(columns="age"))
    assert len(features(load(data, numbers=["x", "decades"], derived=DERIVED, optional=["decades"]))) == 200
    with pytest.raises(OperatorError, match="age"):
        load(data, numbers=["age", "decades"], derived=DERIVED, optional=["decades"])


def test_unit_applies_to_a_condition_and_does_not_bind_the_model(tmp_path):
    data = replace(write(tmp_path, patients()), scale={"stage": {"mg": 10}})
    options = {"where": {"stage": [10]}, "expect": {"stage": {"unit": "mg"}}}
    assert features(load(data, **options))[:, 0].tolist() == ROWS[1::3].tolist()
    assert not find_schema_difference(parse_options(OPTIONS | options).schema, parse_options(OPTIONS).schema)
    with pytest.raises(OperatorError, match="spelling"):
        load(data, where={"X": {"from": 100}}, expect={"x": {"to": 149}})


def test_row_without_an_outcome_meets_a_condition_on_the_label(tmp_path):
    data = write(tmp_path, patients().head(3).assign(y=["yes", None, "other"]))
    run(data.path, tmp_path / "out.csv", OPTIONS | {"where": {"y": ["no", "yes"]}})
    assert pd.read_csv(tmp_path / "out.csv").y_in_cohort.tolist() == [True, True, False]


@pytest.mark.parametrize("scale", [1, 12])
def test_prediction_in_another_unit_than_the_file_warns(tmp_path, scale):
    data = replace(write(tmp_path, patients()), scale={"age": {"months": scale}})
    options = {"label": "age", "numbers": ["x"], "expect": {"age": {"unit": "months"}}}
    assert warned(run(data.path, tmp_path / "out.csv", options, data=data), "months") == (scale != 1)


def test_value_with_and_without_quotes_is_refused_under_its_own_key():
    options = {"where": {"stage": ["0"]}, "derived": DERIVED, "categories": {"late": ["no", "yes"]}}

    with pytest.raises(OperatorError, match=r"where\.stage"):
        parse_options(OPTIONS | options)
