"""A small subgroup or site is withheld, the other tables stay, and its sums are neither computed nor derivable."""

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.analysis.display.plots import render
from appliance.analysis.display.tables import display_tables
from appliance.analysis.statistics import cohorts
from appliance.analysis.statistics.inference import with_inference
from appliance.common.small_counts import MIN_ROWS
from tests.unit.analysis.statistics.diagnostic_tables import in_thirds
from tests.unit.analysis.statistics.sites import CURVES, DECLARED, OUTCOMES, analyze, model, patients

pytestmark = pytest.mark.slow
PATIENTS = patients().assign(g=0)
COLUMNS = DECLARED | {"categories": DECLARED["categories"] | {"g": [0, 1, 2, 3]}}


def grouped(*sizes, column="g"):
    """Return patients of whom the first ``sizes[0]`` are in group 0, and so on. Any further rows are in no group."""
    codes = np.full(len(PATIENTS), np.nan)
    codes[: sum(sizes)] = np.repeat(range(len(sizes)), sizes)
    return PATIENTS.assign(**{column: codes if np.isnan(codes).any() else codes.astype(int)})


def shown_groups(outcome, name):
    assert not any(table.error for table in outcome.tables.values())
    return list(outcome.frame(name).dropna(subset="std_error").group.unique())


@pytest.mark.ci_cases("linear-1")
@pytest.mark.parametrize("small", [0, 1, 9, 20])
@pytest.mark.parametrize("method", OUTCOMES)
def test_small_subgroup_and_the_next_smallest_have_no_estimate(method, small):
    frame = grouped(200, small, 100, 300 - small)
    outcome = analyze(frame, model(method, by="g"), **COLUMNS)
    assert shown_groups(outcome, f"{method}-subgroups") == ["g=0", "g=3"]
    assert outcome.tables[method].columns == analyze(frame, model(method), **COLUMNS).tables[method].columns


@pytest.mark.parametrize("small", [1, 9, 20])
@pytest.mark.parametrize("method", OUTCOMES)
def test_small_site_and_the_next_smallest_have_no_estimate(method, small):
    outcome = analyze(
        grouped(200, small, 100, 300 - small, column="site"), model(method, site_estimates=True), **COLUMNS
    )
    assert shown_groups(outcome, f"{method}-sites") == ["site-0", "site-3"]
    assert outcome.tables[f"{method}-sites"].sites == 2


def test_site_without_rows_costs_no_other_estimate():
    outcome = analyze(grouped(300, 300, column="site"), model("linear", site_estimates=True), **COLUMNS)
    assert shown_groups(outcome, "linear-sites") == ["site-0", "site-1"]


@pytest.mark.parametrize(
    ("sizes", "shown"),
    [
        ((25, 25, 250, 300), ["g=2", "g=3"]),  # two small groups protect each other
        ((4, 4, 292, 300), ["g=3"]),  # unless they are too small together
        ((5, 100, 200, 200), ["g=1", "g=2", "g=3"]),  # so do the rows without a group
        ((1, 1, 1, 597), []),
    ],
)
def test_no_more_groups_are_withheld_than_the_remainder_needs(sizes, shown):
    assert shown_groups(analyze(grouped(*sizes), model("linear", by="g"), **COLUMNS), "linear-subgroups") == shown


def test_remainder_needs_enough_rows_of_each_value():
    frame = grouped(40, 40, 220, 300)
    frame.loc[:79, "arm"] = (frame.index[:80] % 20 == 0) * 1
    assert shown_groups(analyze(frame, model("cox", by="g"), **COLUMNS), "cox-subgroups") == ["g=3"]


def test_table_without_any_estimate_does_not_fail():
    frame = PATIENTS[:80].assign(site=np.arange(80) % 4)
    outcome = analyze(frame, model("linear", site_estimates=True), **COLUMNS)
    assert shown_groups(outcome, "linear-sites") == []
    assert outcome.tables["linear-sites"].sites == 0


@pytest.mark.parametrize("analysis", [*(model(method, by="g") for method in OUTCOMES), CURVES | {"by": "g"}])
def test_no_total_tells_the_small_groups_values_from_the_next_smallest_groups(analysis):
    """Exchange the groups of rows that have the same counts. Any sum over only one of the groups would change."""
    frame = grouped(200, 5, 100, 295).assign(site=0)
    frame.loc[205:209, ["arm", "dead", "visits"]] = frame.loc[200:204, ["arm", "dead", "visits"]].to_numpy()
    exchanged = frame.copy()
    exchanged.loc[200:209, "g"] = [2] * 5 + [1] * 5

    first, second = (analyze(each, analysis, **COLUMNS) for each in (frame, exchanged))
    assert first.transcript == second.transcript


def test_result_does_not_tell_the_size_of_a_small_group():
    tables = []
    for small in (0, 1, 9):
        frame = grouped(200, small, 100 - small, 300)
        tables.append(analyze(frame, model("linear", by="g"), CURVES | {"by": "g"}, **COLUMNS).tables)
    assert tables[0] == tables[1] == tables[2]


@pytest.mark.parametrize("counting", [{"method": "count", "by": "g"}, {"method": "summary", "variables": ["g"]}])
def test_group_whose_size_another_table_hides_is_withheld(counting):
    outcome = analyze(grouped(200, 5, 100, 295), counting, model("linear", by="g"), CURVES | {"by": "g"}, **COLUMNS)
    assert outcome.tables[counting["method"]].columns["count"][-4:] == [200, "<10", 100, "hidden"]
    assert shown_groups(outcome, "linear-subgroups") == shown_groups(outcome, "survival") == ["g=0", "g=2"]


@pytest.mark.parametrize("counting", [{"method": "count", "by": "g"}, {"method": "summary", "variables": ["g"]}])
@pytest.mark.parametrize("analysis", [CURVES | {"by": "g"}, model("cox", ["x"], by="g")])
def test_largest_group_is_shown_if_another_table_hides_the_ungrouped_rows_instead(counting, analysis):
    frame = grouped(3, 80, 150, 300)
    frame.loc[frame.g.isna(), "x"] = np.nan
    outcome = analyze(frame, counting, analysis, **COLUMNS)
    assert outcome.frame(counting["method"])["count"].tolist().count(300) == 1
    assert shown_groups(outcome, list(outcome.tables)[-1]) == ["g=2", "g=3"]


def test_curves_of_the_shown_groups_equal_those_of_a_study_without_the_others():
    frame = grouped(200, 5, 100, 295)
    table = analyze(frame, CURVES | {"by": "g"}, **COLUMNS).tables["survival"]
    expected = analyze(frame, CURVES | {"by": "g", "where": {"g": [0, 3]}}, **COLUMNS).tables["survival"]
    assert (table.columns, table.rows) == (expected.columns, 495)
    assert table.details["log_rank"] == expected.details["log_rank"]


def test_curves_of_two_groups_are_both_withheld_if_one_is_small():
    outcome = analyze(PATIENTS.assign(arm=(PATIENTS.index < 5) * 1), CURVES, **COLUMNS)
    (shown,) = display_tables({"survival": with_inference(outcome.tables["survival"])}, ())
    assert (shown.error, shown.rows) == ("", [])
    assert sum("No curve" in note for note in shown.notes) == 2


def test_subgroup_that_nearly_equals_another_tables_rows_is_withheld():
    frame = grouped(200, 100, 120, 180).assign(z=PATIENTS.index)
    nearly_group_0 = model("linear", ["x"], name="young", where={"z": {"to": 202}})
    outcome = analyze(frame, model("linear", ["x"], by="g"), nearly_group_0, **COLUMNS)
    assert shown_groups(outcome, "linear-subgroups") == ["g=2", "g=3"]


def one_visit_in_group_0(column="g"):
    """Group 0 is too small for any Poisson or Cox model, and group 2 for one with the term arm."""
    frame = grouped(30, 80, 150, 340, column=column)
    frame.loc[:29, ["visits", "dead"]] = 0
    frame.loc[0, ["visits", "dead"]] = 1
    frame.loc[110:259, "arm"] = 0
    return frame


@pytest.mark.parametrize("method", ["poisson", "logistic", "cox"])
@pytest.mark.parametrize(("column", "table", "shown"), [("g", "subgroups", "g=3"), ("site", "sites", "site-3")])
def test_tables_with_the_same_groups_withhold_the_same(method, column, table, shown):
    grouping = {"by": "g"} if column == "g" else {"site_estimates": True}
    crude = model(method, ["x"], name="crude", **grouping)
    adjusted = model(method, ["x", "arm"], name="adjusted", **grouping)
    outcome = analyze(one_visit_in_group_0(column), crude, adjusted, **COLUMNS)
    assert shown_groups(outcome, f"crude-{table}") == shown_groups(outcome, f"adjusted-{table}") == [shown]


@pytest.mark.parametrize("events", [1, 9, 10])
@pytest.mark.parametrize(
    ("method", "rare"), [("poisson", 1), ("poisson", 0), ("logistic", 1), ("logistic", 0), ("cox", 1)]
)
@pytest.mark.parametrize("factor", ["g", "y"])
def test_interaction_with_a_number_needs_a_subgroups_events_in_each_level(factor, method, rare, events):
    frame = grouped(30, 80, 150, 340).eval("y = (g == 0) * 1")
    frame.loc[:29, ["visits", "dead"]] = 1 - rare
    frame.loc[: events - 1, ["visits", "dead"]] = rare
    analysis = model(method, ["x", factor, f"x:{factor}"])

    outcome = analyze(frame, analysis, **COLUMNS)
    if events < MIN_ROWS:
        assert f"x:{factor}" in outcome.tables[method].error
        assert outcome.floats.size == 0
    else:
        assert not outcome.tables[method].error
    if events == 9:
        assert not analyze(frame, analysis, **COLUMNS, version=2).tables[method].error


def test_curves_and_a_model_do_not_publish_a_small_groups_size_together():
    frame = grouped(3, 80, 150, 367)
    frame.loc[83:232, "dead"] = (np.arange(150) < 8) * 1
    outcome = analyze(frame, CURVES | {"by": "g"}, model("cox", ["x"], by="g"), **COLUMNS)
    assert shown_groups(outcome, "survival") == shown_groups(outcome, "cox-subgroups") == ["g=3"]


def test_summary_has_no_mean_within_a_models_remainder():
    summary = {"method": "summary", "by": "g", "variables": ["visits", "y"]}
    outcome = analyze(one_visit_in_group_0(), summary, model("poisson", ["x"], by="g"), **COLUMNS)
    assert shown_groups(outcome, "poisson-subgroups") == ["g=2", "g=3"]
    means = outcome.frame("summary").dropna(subset="mean").groupby("variable").group.agg(list)
    assert means.to_dict() == {"visits": ["all", "g=2"], "y": ["all", "g=0", "g=1", "g=2", "g=3"]}


@pytest.mark.parametrize(
    ("other", "shown"),
    [
        (model("poisson", ["x"], where={"g": [1]}), []),
        (model("poisson", ["x"], where={"g": [0, 2, 3]}), []),
        (model("poisson", ["x"], where={"y": {"from": 1, "to": 1}}), []),
        (model("poisson", ["x"], by="merged"), []),
        (model("poisson", ["x"], by="region"), []),
        (model("poisson", ["x", "region", "x:region"]), []),
        ({"method": "count", "by": "region"}, []),
        ({"method": "summary", "variables": ["region"]}, []),
        (model("poisson", ["x"], by="stage"), ["g=2", "g=3"]),
        (model("poisson", ["x"], where={"stage": [1]}), ["g=2", "g=3"]),
        (model("poisson", ["x"], site_estimates=True), ["g=2", "g=3"]),
    ],
)
def test_all_groups_are_withheld_if_another_entry_divides_the_remainder(other, shown):
    frame = one_visit_in_group_0().eval("y = g").eval("region = g % 2")
    columns = COLUMNS | {"categories": COLUMNS["categories"] | {"region": [0, 1]}}
    if other.get("by") == "merged":
        columns["derived"] = {"merged": {"of": "g", "merge": [[0, 2], [1, 3]]}}
    outcome = analyze(frame, model("poisson", ["x"], name="first", by="g"), other, **columns)
    assert shown_groups(outcome, "first-subgroups") == shown

    if not shown:
        column = next(iter(other.get("where", [other.get("by", "region")])))
        (warning,) = [text for text in outcome.tables["first-subgroups"].warnings if "g=3" in text]
        assert {other["method"], column} <= set(warning.split())


def test_poisson_models_do_not_differ_by_one_row_with_an_outcome():
    frame = one_visit_in_group_0()
    frame.loc[:29, "z"] = np.nan
    outcome = analyze(frame, model("poisson", ["x"], name="crude"), model("poisson", ["x", "z"]), **COLUMNS)
    assert [table.rows for table in outcome.tables.values()] == [570, 570]

    others = model("poisson", ["x"], where={"g": [1, 2, 3]})
    outcome = analyze(frame, model("poisson", ["x"], name="crude"), others, **COLUMNS)
    assert all(table.error for table in outcome.tables.values())


def in_span(vector, sets):
    solution, *_ = np.linalg.lstsq(sets.T, vector, rcond=None)
    return np.allclose(sets.T @ solution, vector)


@pytest.mark.ci_cases("7")
@pytest.mark.parametrize("seed", range(8))
def test_no_combination_of_all_tables_gives_a_small_group_or_site(seed, monkeypatch):
    """Record the rows behind each fit and mean of x, and test by linear algebra what follows from them."""
    random = np.random.default_rng(seed)
    frame = PATIENTS.assign(
        g=random.choice(4, 600, p=random.dirichlet([0.4] * 4)),
        site=random.choice(5, 600, p=random.dirichlet([0.6] * 5)),
    )
    members = {}

    def record(columns, own_site, earlier):
        chosen = yield from cohorts.choose_cohorts(columns, own_site, earlier)
        if own_site:
            positions = frame.index[frame.site == int(own_site.removeprefix("site-"))]
            summed = [each for plan in chosen.plans.values() for each in plan.sets if not each.is_withheld]
            for number, row_set in enumerate(each for each in summed if ("column", "x") in each.families):
                bits = np.unpackbits(row_set.bits(len(positions)), count=len(positions))
                members.setdefault(number, np.zeros(600))[positions] = bits
        return chosen

    monkeypatch.setattr("appliance.analysis.statistics.analysis.choose_cohorts", record)
    analyses = [
        {"method": "summary", "by": "g", "variables": ["x"]},
        model("linear", ["x"], by="g", site_estimates=True),
        model("logistic", by="g", site_estimates=True),
    ]
    outcome = analyze(frame, *analyses, **COLUMNS)
    assert not any(table.error for table in outcome.tables.values())

    sets = np.array(list(members.values()))
    for column in ("g", "site"):
        for value, size in frame[column].value_counts().items():
            if size < MIN_ROWS:
                assert not in_span((frame[column] == value).to_numpy(float), sets), (column, value)


@pytest.mark.ci_cases("10")
@pytest.mark.parametrize("seed", range(20))
def test_no_combination_of_several_tables_gives_a_group_that_is_too_small_for_them(seed):
    """Each group has a random defect. Test by linear algebra what follows from the rows behind all shown fits."""
    random = np.random.default_rng(seed)
    codes = np.sort(random.choice(6, 600, p=random.dirichlet([6] * 6)))
    frame = PATIENTS.assign(g=codes, site=codes, region=random.integers(2, size=6)[codes])
    rare = random.integers(6)
    frame.loc[codes == rare, "visits"] = (np.arange(sum(codes == rare)) == 0) * 1
    for column in ("arm", "stage"):
        frame.loc[codes == random.integers(6), column] = 0

    others = random.permutation([code for code in range(6) if code != rare]).tolist()
    groupings = [{"by": "g"}] * 3 + [{"site_estimates": True}, {"by": "region"}, {"where": {"g": others[:1]}}]
    analyses = [model("poisson", ["x"], name="crude", by="g")]
    for term in ("arm", "stage"):
        grouping = groupings[random.integers(len(groupings))]
        analyses.append(model("poisson", ["x"] if "where" in grouping else ["x", term], name=term, **grouping))
    categories = COLUMNS["categories"] | {"g": list(range(6)), "region": [0, 1]}
    outcome = analyze(frame, *analyses, **COLUMNS | {"categories": categories})

    sets = [frame.g.isin(analysis.get("where", {"g": codes})["g"]) for analysis in analyses]
    for name in outcome.tables.keys() - {analysis["name"] for analysis in analyses}:
        for label in shown_groups(outcome, name):
            sets.append(frame.eval(label.replace("site-", "site=").replace("=", "==")))
    assert not in_span((codes == rare) * 1.0, np.array(sets, float))


def test_health_insurance_keeps_its_paper_despite_a_small_subgroup():
    frame = in_thirds("AER", "HealthInsurance")
    categories = {name: sorted(set(frame[name])) for name in ("insurance", "health", "limit", "education")}
    regression = {"method": "logistic", "outcome": "insurance", "terms": ["age", "health", "limit"], "by": "education"}
    paper = [{"method": "summary", "by": "insurance"}, regression]

    outcome = analyze(frame, *paper, numbers=["age"], categories=categories)
    shown = [f"education={value}" for value in ("bachelor", "highschool", "none", "other")]
    assert shown_groups(outcome, "logistic-subgroups") == shown
    assert analyze(frame, *paper, numbers=["age"], categories=categories, version=2).tables["logistic"].error


@pytest.mark.parametrize("method", ["linear", "cox"])
def test_forest_plot_by_site_has_counts_the_overall_estimate_and_its_term(method):
    outcome = analyze(grouped(200, 5, 100, 295, column="site"), model(method, site_estimates=True), **COLUMNS)
    tables = {name: with_inference(table) for name, table in outcome.tables.items()}
    _, shown = display_tables(tables, ())

    terms = shown.forest.terms[1:]  # after the site without rows
    assert [term.rows for term in terms] == ["200", "", "", "295", "600"]
    assert [term.estimate is None for term in terms] == [False, True, True, False, False]
    assert terms[-1].is_overall
    assert terms[-1].estimate == outcome.frame(method).set_index("term").estimate["x"]
    assert all(len(row) == len(shown.headings) for row in shown.rows)

    files, _ = render(replace(shown, plot_title=""), [".svg"])
    for text in ("of x", "no estimate", "overall", ">295<"):
        assert text in files[".svg"].decode()
