"""``validate = true`` is close to exact refits, or says why it has no figure."""

import numpy as np
import pytest

from appliance.analysis.display.tables import display_table
from appliance.analysis.statistics.concordance import Pairs
from appliance.analysis.statistics.disclosure import describe_risks, describe_totals
from appliance.analysis.statistics.inference import with_inference
from appliance.analysis.statistics.option_parsing import parse_options
from appliance.common.errors import OperatorError
from bench.validation import TABLES, generate, load, refit, validate
from tests.unit.analysis.statistics.sites import DECLARED, analyze, model, patients
from tests.unit.analysis.statistics.stored_versions_helpers import recompute

pytestmark = pytest.mark.slow
PATIENTS = patients()


@pytest.mark.parametrize("rows", [0, 1, 2, 9, 200])
@pytest.mark.parametrize("distinct", [1, 4, 1000])
def test_pairs_with_ties_equal_a_comparison_of_all_rows(rows, distinct):
    random = np.random.default_rng(0)
    times, risks = random.integers(distinct, size=(2, rows))
    is_event = random.random(rows) < 0.5
    comparable = is_event[:, None] * np.where(is_event, times > times[:, None], times >= times[:, None])
    concordant = comparable * (np.sign(risks[:, None] - risks) + 1) / 2

    pairs = Pairs(times, is_event)
    assert np.array_equal(pairs.comparable(), comparable.sum(0) + comparable.sum(1))
    assert np.array_equal(pairs.concordant(risks), concordant.sum(0) + concordant.sum(1))


@pytest.mark.filterwarnings("ignore:Starting with pandas version")
@pytest.mark.ci_cases("heart", "gbsg")
@pytest.mark.parametrize("name", TABLES)
def test_validated_figure_of_a_public_table_is_close_to_exact_refits(name):
    frame = load(name)
    assert validate(frame).details["c_index_validated"] == pytest.approx(refit(frame), abs=0.002)


@pytest.mark.parametrize("is_cox", [True, False])
def test_noise_is_validated_at_chance_with_a_wider_interval(is_cox):
    random = np.random.default_rng(0)
    runs = [validate(generate(random, is_cox, effect=0)).details for _ in range(10)]

    def mean(key):
        return np.mean([run[f"c_index_{key}"] for run in runs])

    assert mean("apparent") > 0.56
    assert mean("validated") == pytest.approx(0.5, abs=0.03)
    assert 0.035 < mean("validated_std_error") < 0.055


@pytest.mark.parametrize("entry", [model("cox"), model("logistic"), model("logistic", by_site=True)])
def test_validation_takes_one_more_sum_is_shown_and_recomputes(entry):
    name = entry["method"]
    validated = entry | {"validate": True}
    plain = analyze(PATIENTS, entry, **DECLARED)
    outcome = analyze(PATIENTS, validated, **DECLARED)
    assert len(outcome.transcript.sums) == len(plain.transcript.sums) + 1
    assert outcome.tables[name].columns == plain.tables[name].columns
    assert recompute([validated], outcome.transcript) == outcome.transcript.result

    table = with_inference(outcome.tables[name])
    notes = " ".join(display_table(name, table, []).notes)
    for ending in ("", "_lower", "_upper"):
        assert f"{table.details['c_index_validated' + ending]:.3f}" in notes


def test_subgroups_add_no_sums_of_pairs():
    plain = analyze(PATIENTS, model("cox", by="stage"), **DECLARED)
    validated = analyze(PATIENTS, model("cox", by="stage", validate=True), **DECLARED)
    assert len(validated.floats) == len(plain.floats) + 10


@pytest.mark.parametrize("method", ["cox", "logistic"])
@pytest.mark.parametrize(
    ("change", "reason", "sums_pairs"),
    [
        ("site = site % 2", "3 sites", False),
        ("site = site * (site > 2)", "two thirds", False),
        ("arm = arm * (site == 1)", "remove: arm", False),
        ("arm = arm * ((site == 1) | (dead == 0))", "category", False),
        ("x = x * (site == 1)", "approximated", True),
    ],
)
def test_site_that_cannot_be_left_out_gives_a_reason_and_no_figure(method, change, reason, sums_pairs):
    outcome = analyze(PATIENTS.eval(change), model(method, validate=True), **DECLARED)
    table = outcome.tables[method]
    assert not any(key.startswith("c_index") for key in table.details)
    assert reason in " ".join(display_table(method, with_inference(table), []).notes)

    plain = analyze(PATIENTS.eval(change), model(method), **DECLARED)
    assert len(outcome.transcript.sums) == len(plain.transcript.sums) + sums_pairs


def test_site_with_another_effect_gives_an_accurate_figure_or_none():
    random = np.random.default_rng(0)
    has_figure = []
    for shift in np.linspace(-4, 4, 17):
        frame = generate(random, is_cox=False, effect=0.2, terms=2)
        frame["x0"] += shift * frame.event * (frame.site == 0)
        figure = validate(frame).details.get("c_index_validated")
        has_figure.append(figure is not None)
        assert figure is None or figure == pytest.approx(refit(frame), abs=0.02)
    assert 0 < sum(has_figure) < len(has_figure)


def test_few_events_with_pairs_are_not_validated():
    is_event = (PATIENTS.site == 4) | (PATIENTS.groupby("site").cumcount() < 2)
    outcome = analyze(PATIENTS.assign(dead=is_event * 1), model("logistic", ["x"], validate=True), **DECLARED)
    assert "10 events" in outcome.tables["logistic"].details["validation_note"]


@pytest.mark.parametrize("is_validated", [True, False])
def test_key_is_reviewed_if_true(is_validated):
    options = DECLARED | {"analyses": [model("cox", validate=is_validated)]}
    for describe in (describe_totals, describe_risks):
        assert ("counts of pairs" in " ".join(describe(parse_options(options)))) == is_validated


@pytest.mark.parametrize("entry", [model("linear"), model("cox", weights="visits")])
def test_validation_of_another_or_a_weighted_model_is_rejected(entry):
    with pytest.raises(OperatorError, match="validate"):
        parse_options(DECLARED | {"analyses": [entry | {"validate": True}]})
