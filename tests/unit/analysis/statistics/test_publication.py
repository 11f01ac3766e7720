"""No count that a result hides follows from its other figures."""

import itertools
import math
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

from appliance.analysis.display.tables import display_tables
from appliance.analysis.statistics.inference import with_inference
from appliance.analysis.statistics.publication import protect_result, without_salt
from appliance.analysis.versions import VERSIONS
from appliance.common.errors import OperatorError
from appliance.evidence.export import _analysis_fields
from appliance.node.api.results import build_result
from appliance.protocol.settings import Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.transcript import Question
from tests.unit.analysis.statistics.count_solver import read_curve, read_summary
from tests.unit.analysis.statistics.sites import CURVES, DECLARED, analyze, model, patients

SUMMARY = {"method": "summary", "by": "arm"}


class Published:
    """A study at one site. ``committed`` has the tables as release 0.8 showed them."""

    def __init__(self, frame, *analyses, version=VERSIONS[0], **declared):
        declared = declared or DECLARED
        task = TaskSettings("statistics", options=declared | {"analyses": list(analyses)}, kind="analysis")
        self.study = Study("study", task=task, privacy=Privacy("sum"))
        outcome = analyze(frame.assign(site=0), *analyses, version=version, **declared)
        assert not [table.error for table in outcome.tables.values() if table.error]
        self.transcript, self.committed = outcome.transcript, without_salt(outcome.tables)
        self.shown, self.is_exact = protect_result(self.transcript.result, task)

    def estimates(self, name):
        return {row["term"]: row["estimate"] for row in self.shown[name].records()}

    def display(self, name):
        tables = {name: with_inference(table) for name, table in self.shown.items()}
        return next(table for table in display_tables(tables, ()) if table.name == name)


def random_summary(seed):
    """Return a function that reads a summary, and the study. Its groups are uneven, and a few values are missing."""
    random = np.random.default_rng(seed)
    rows = int(random.integers(60, 500))
    frame = pd.DataFrame(
        {
            "arm": random.choice(3, rows, p=random.dirichlet([2, 2, 0.7])),
            "stage": random.choice(3, rows, p=random.dirichlet([2, 2, 1])).astype(float),
            "flag": (random.random(rows) < random.uniform(0.2, 0.8)).astype(float),
            "score": random.integers(6, size=rows).astype(float),
        }
    )
    frame.loc[:2, "arm"] = [0, 1, 2]
    for name in ("flag", "score", "stage"):
        frame.loc[random.random(rows) < random.choice([0, 0.02, 0.1]), name] = np.nan

    study = Published(frame, SUMMARY, numbers=["flag", "score"], categories={"arm": [0, 1, 2], "stage": [0, 1, 2]})
    values = {"flag": 2, "score": 6, "stage": 3}
    return lambda tables: read_summary(tables["summary"].records(), frame, "arm", values), study


def random_curve(seed):
    """Return a function that reads a curve, and the study. Its censoring is anything from rare to heavy."""
    random = np.random.default_rng(seed)
    rows, steps = int(random.integers(80, 400)), int(random.integers(6, 13))
    deaths = np.ceil(random.exponential(steps * random.uniform(1, 4), rows))
    exits = np.ceil(random.exponential(steps * random.choice([1, 3, 10, 40]), rows))
    frame = pd.DataFrame({"time": np.minimum(deaths, exits), "dead": (deaths <= exits).astype(int)})

    curve = {"method": "survival", "time": "time", "event": "dead", "step": 1, "until": steps}
    study = Published(frame, curve, numbers=["time"], categories={"dead": [0, 1]})
    return lambda tables: read_curve(tables["survival"].records(), frame, steps), study


@pytest.mark.slow
@pytest.mark.parametrize("generate", [random_summary, random_curve])
def test_solver_determines_no_hidden_count_of_shown_tables_but_some_of_committed_ones(generate):
    secrets, is_committed_exposed = 0, False
    for seed in range(12):
        read, study = generate(seed)
        program = read(study.shown)
        assert list(program.determined()) == [], seed
        secrets += len(program.secrets)
        is_committed_exposed = is_committed_exposed or any(read(study.committed).determined())
    assert secrets > 100
    assert is_committed_exposed


def with_few(frame, column, count, **group):
    """Set a column to 1 in only ``count`` rows of a group."""
    ((by, value),) = group.items()
    frame = frame.copy()
    rows = frame.index[frame[by] == value]
    frame.loc[rows, column] = (np.arange(len(rows)) < count).astype(int)
    return frame


def test_result_without_hidden_count_is_shown_as_it_is():
    study = Published(patients(), SUMMARY, *(model(name) for name in ("linear", "logistic", "poisson", "cox")))
    assert study.is_exact
    assert study.shown == study.committed


def test_curve_without_small_count_keeps_its_steps_and_digits():
    study = Published(patients(3000), CURVES | {"step": 40, "until": 120})
    shown, committed = study.shown["survival"].records(), study.committed["survival"].records()
    assert [row for row in shown if row["time"]] == [row for row in committed if row["time"]]
    assert study.shown["survival"].details == study.committed["survival"].details


@pytest.mark.parametrize("version", VERSIONS)
def test_merged_curve_has_the_committed_estimates_and_ten_events_in_each_step(version):
    study = Published(patients(), CURVES, version=version)
    committed = {(row["group"], row["time"]): row for row in study.committed["survival"].records()}
    points = [row for row in study.shown["survival"].records() if row["time"] and row["survival"]]
    assert len(points) > 12
    for point in points:
        assert point["events"] >= 10
        assert point["censored"] is None
        assert point["survival"] == round(committed[point["group"], point["time"]]["survival"], 3)
    log_rank = study.committed["survival"].details["log_rank"]
    assert study.shown["survival"].details["log_rank"] == pytest.approx(log_rank, rel=0.005)


def test_named_time_has_its_own_estimate_or_none():
    curve = {key: value for key, value in CURVES.items() if key != "by"}
    study = Published(patients(), curve | {"times": [55, 56, 150]})
    committed = {row["time"]: row["survival"] for row in study.committed["survival"].records()}
    printed = {row[0].strip(): row[2] for row in study.display("survival").rows}
    assert [printed["55"], printed["150"]] == [f"{100 * committed[time]:.1f}" for time in (55, 150)]
    assert printed["56"] == "-"


def test_merged_curve_keeps_its_median_and_the_interval():
    study = Published(patients(), CURVES | {"step": 1})
    committed = display_tables({"survival": with_inference(study.committed["survival"])}, ())[0]
    assert study.display("survival").notes[:2] == committed.notes[:2]
    assert all(row["median_lower"] < row["median"] for row in study.shown["survival"].records() if not row["time"])


def cumulated_events(table, group):
    points = [row for row in table.records() if row["group"] == group and row["events"]]
    return dict(zip([row["time"] for row in points], np.cumsum([row["events"] for row in points]), strict=True))


def has_small_step(*curves):
    """Return whether few events lie between any two times of some curves of the same rows."""
    events = sorted(count for curve in curves for count in curve.values())
    return any(0 < later - earlier < 10 for earlier, later in itertools.pairwise([0, *events]))


@pytest.mark.parametrize("seed", range(3))
def test_curves_of_the_same_rows_can_not_be_subtracted(seed):
    overall = {key: value for key, value in CURVES.items() if key != "by"} | {"name": "overall"}
    frame = patients(seed=seed)
    study = Published(frame, overall, CURVES)
    assert study.shown["survival"] == Published(frame, CURVES).shown["survival"]
    total = cumulated_events(study.shown["overall"], "all")
    groups = [cumulated_events(study.shown["survival"], f"arm={arm}") for arm in (0, 1)]
    assert len(total) >= 5
    for own, other in itertools.permutations(groups):
        assert not has_small_step(own, {time: total[time] - other[time] for time in total if time in other})

    study = Published(frame, overall, overall | {"name": "early", "step": 5, "until": 100})
    curves = [cumulated_events(study.shown[name], "all") for name in ("overall", "early")]
    assert len(curves[1]) >= 5
    assert not has_small_step(*curves)


@pytest.mark.parametrize("seed", range(6))
def test_small_trial_in_which_almost_all_die_keeps_its_curves(seed):
    frame = patients(140, seed)
    frame["dead"] = (frame.index >= 9).astype(int)
    study = Published(frame, SUMMARY | {"variables": ["dead"]}, CURVES | {"step": 5, "until": 1000})
    for arm in (0, 1):
        events = cumulated_events(study.shown["survival"], f"arm={arm}")
        assert len(events) >= 2
        assert max(events.values()) > (frame.arm == arm).sum() - 25


@pytest.mark.parametrize("others", [[], [SUMMARY]])
def test_few_events_of_a_group_follow_from_no_curve_test_or_hazard_ratio(others):
    study = Published(with_few(patients(), "dead", 3, arm=1), CURVES, model("cox"), *others)
    committed = study.committed["cox"].records()[-1]
    assert round(committed["std_error"] ** -2) == 3

    assert [row["survival"] for row in study.shown["survival"].records() if row["group"] == "arm=1"] == [None]
    assert study.shown["survival"].details["log_rank"] is None
    assert study.estimates("cox")["arm=1"] is None
    assert study.estimates("cox")["x"] == study.committed["cox"].columns["estimate"][0]
    assert not study.shown["cox"].covariance
    assert study.display("cox").forest


def test_table_whose_curves_are_all_withheld_is_shown():
    frame = patients()
    frame["arm"] = (frame.index < 4).astype(int)
    assert Published(frame, SUMMARY, CURVES).shown["survival"].records() == []


@pytest.mark.parametrize("other", [SUMMARY | {"variables": ["dead"]}, {"method": "summary"}, model("cox")])
def test_other_groups_curve_does_not_give_its_hidden_events(other):
    frame = with_few(patients(), "dead", 3, arm=1)
    frame["time"] = np.where(frame.dead == 1, frame.time.clip(upper=250), 400)
    study = Published(frame, other, CURVES)
    shown_events = sum(row["events"] or 0 for row in study.shown["survival"].records())
    assert shown_events <= frame.dead.sum() - 3 - 10


def test_hidden_events_of_a_model_shorten_only_the_curves_of_its_rows():
    frame = patients()
    frame.loc[[*frame.index[frame.dead == 1][:3], *frame.index[frame.dead == 0][:30]], "x"] = np.nan
    curves = CURVES, CURVES | {"name": "complete", "require": ["x"]}
    study = Published(frame, model("cox"), *curves)
    assert study.shown["cox"].details["events"] == "hidden"
    alone = Published(frame, *curves)
    assert study.shown["survival"] == alone.shown["survival"]
    assert len(study.shown["complete"].records()) < len(alone.shown["complete"].records())


def test_odds_ratio_of_single_category_is_withheld_only_if_its_counts_are_hidden():
    frame = with_few(patients(), "dead", 3, arm=1)
    study = Published(frame, SUMMARY, model("logistic", ["arm"]), model("logistic", ["stage"], name="other"))
    intercept = study.committed["logistic"].columns["estimate"][0]
    events = (frame.arm == 0).sum() / (1 + math.exp(-intercept))
    assert round(frame.dead.sum() - events) == 3

    assert set(study.estimates("logistic").values()) == {None}
    assert "log_likelihood" not in study.shown["logistic"].details
    assert study.display("logistic").rows[1][1] == "no estimate"
    assert study.shown["other"] == study.committed["other"]


def test_subgroup_fits_of_single_category_do_not_give_hidden_events():
    frame = with_few(patients(), "dead", 3, stage=2)
    study = Published(frame, SUMMARY | {"by": "stage"}, model("logistic", ["arm"], by="stage"))
    hidden = {row["group"] for row in study.shown["summary"].records() if row["count"] == "hidden"}
    assert all(row["estimate"] is None for row in study.shown["logistic-subgroups"].records() if row["group"] in hidden)


def test_linear_model_does_not_give_hidden_count_of_two_terms():
    frame = with_few(patients(), "dead", 4, arm=1)
    study = Published(frame, SUMMARY, model("linear", ["arm", "dead", "x"]))
    committed, shown = study.committed["linear"], study.shown["linear"]
    products = np.linalg.inv(committed.covariance) * committed.details["residual_sd"] ** 2
    assert round(products[1, 2]) == 4

    assert not shown.covariance
    assert all(error == float(f"{error:.2g}") for error in shown.columns["std_error"])
    assert shown.columns["estimate"] == pytest.approx(committed.columns["estimate"], abs=0.001)
    means = {(row["variable"], row["group"]): row["mean"] for row in study.shown["summary"].records()}
    assert means["y", "arm=1"] == round(means["y", "arm=1"], 1)
    assert means["x", "arm=1"] != round(means["x", "arm=1"], 6)


@pytest.mark.parametrize("method", ["poisson", "linear"])
def test_model_of_a_number_does_not_give_few_events_of_a_group(method):
    frame = with_few(patients(), "visits", 8, arm=1)
    study = Published(frame, SUMMARY, model(method, outcome="visits"))
    assert not study.shown[method].covariance
    assert [term for term, estimate in study.estimates(method).items() if estimate is None] == ["intercept", "arm=1"]


def test_crude_and_adjusted_linear_models_do_not_give_hidden_count_of_two_terms():
    frame = with_few(patients(), "dead", 4, arm=1)
    crude = [model("linear", [term], name=term) for term in ("arm", "dead")]
    study = Published(frame, SUMMARY, model("linear", ["arm", "dead", "x"]), *crude)
    assert study.estimates("linear")["dead=1"] is None
    assert study.estimates("dead")["dead=1"] is None
    assert study.estimates("linear")["arm=1"] is not None
    assert study.shown["arm"] == study.committed["arm"]


def test_count_table_and_selection_do_not_give_hidden_count():
    frame = patients()
    frame["stage"] = np.where(frame.index < 4, 2, frame.stage % 2)
    count = {"method": "count", "by": "stage"}
    assert "hidden" in Published(frame, count).shown["count"].columns["count"]
    study = Published(frame, count, model("linear", ["x"], where={"stage": [1]}))
    assert study.shown["count"].columns == {"group": ["all"], "count": [600]}


def test_moments_of_small_integers_do_not_give_hidden_size_of_derived_category():
    frame = pd.DataFrame({"score": [0] * 150 + [1] * 146 + [2] * 4 + [0, 1, 2] * 100, "arm": [0] * 300 + [1] * 300})
    derived = {"high": {"of": "score", "cuts": [2]}}
    study = Published(frame, SUMMARY, numbers=["score"], categories={"arm": [0, 1]}, derived=derived)

    def twos(tables):
        row = next(row for row in tables["summary"].records() if (row["variable"], row["group"]) == ("score", "arm=0"))
        return round((299 * row["sd"] ** 2 + 300 * row["mean"] * (row["mean"] - 1)) / 2)

    assert twos(study.committed) == 4
    assert twos(study.shown) != 4


def test_interpolated_quartiles_and_group_sizes_do_not_give_missing_values():
    frame = patients().assign(visits=np.arange(600.0))
    frame.loc[frame.index[frame.arm == 0][:4], ["visits", "time"]] = np.nan
    frame.loc[frame.index[frame.arm == 1][:30], ["visits", "time"]] = np.nan
    study = Published(frame, SUMMARY | {"variables": ["visits", "time"]}, CURVES)
    rows = [row for row in study.shown["summary"].records() if row["count"] == "hidden"]
    assert rows
    assert all(row[key] % 1 == 0 for row in rows for key in ("q1", "median", "q3"))
    assert {row["at_risk"] for row in study.shown["survival"].records() if not row["time"]} == {"hidden"}


def test_view_and_default_evidence_have_no_committed_figure():
    study = Published(patients(), CURVES)
    result = study.transcript.result
    view = build_result(study.study, ["a"], 1, result, "")
    assert view.tables["survival"] == with_inference(study.shown["survival"])
    assert "salt" not in view.tables["survival"].details

    head = SimpleNamespace(version=1, digest="", question=Question(study.transcript.digest, is_final=True))
    request = SimpleNamespace(study=study.study, lineage=[head], read_version=lambda _: study.transcript.encode())
    request.totals = False
    assert _analysis_fields(request) == {"result_withheld": True}
    request.totals = True
    assert _analysis_fields(request)["result"] == result.decode()


def test_tables_of_another_study_are_not_shown():
    study = Published(patients(), CURVES)
    with pytest.raises(OperatorError):
        protect_result(b'{"survival": {"columns": {"x": [1]}}}', study.study.task)
