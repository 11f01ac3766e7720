"""Analyses that follow each other at three sites: which pass, which are refused, and which groups are withheld."""

import itertools
import shutil
import sys

import numpy as np
import pandas as pd
import pytest

from appliance.analysis.result import decode_tables
from appliance.analysis.run import recompute, run_locally
from appliance.analysis.statistics.publication import protect_result
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.trainer.loading.task_code import code_digest
from appliance.trainer.process import analysis_history
from appliance.trainer.process.analysis_history import SKETCHES_DIR, AnalysisHistory
from appliance.trainer.process.analysis_loader import load_analysis, load_rows

pytestmark = pytest.mark.slow

SITES = ("a", "b", "c")
COLUMNS = {"numbers": ["age", "bmi", "days"], "categories": {"dead": [0, 1], "stage": ["I", "II", "III"]}}
SUMMARY = {"method": "summary"}
BY_STAGE = {"method": "summary", "by": "stage"}
CURVES = {"method": "survival", "time": "days", "event": "dead", "by": "stage", "step": 100, "until": 1000}
MODEL = {"method": "logistic", "outcome": "dead", "terms": ["age"]}
COX = {"method": "cox", "time": "days", "event": "dead", "terms": ["age", "stage"]}
PLUG_IN = """
def analysis(rows, options):
    (total,) = yield [rows.numbers("age").sum()]
    return {"age": {"total": [total]}}
"""


def patients(count, first_id=0, **values):
    random = np.random.default_rng(first_id)
    columns = {
        "pid": [f"P{number:06}" for number in range(first_id, first_id + count)],
        "site": random.choice(SITES, count, p=[0.6, 0.3, 0.1]),
        "age": random.integers(30, 80, count),
        "bmi": random.normal(26, 4, count).round(1),
        "days": random.integers(1, 1500, count),
        "dead": random.integers(2, size=count),
        "stage": random.choice(["I", "II", "III"], count, p=[0.5, 0.3, 0.2]),
    }
    return pd.DataFrame(columns | values, index=range(first_id, first_id + count))


class Consortium:
    def __init__(self, folder, identifier):
        self.folder, self.identifier, self.table = folder, identifier, patients(600)
        self.permissions = dict.fromkeys(SITES, "")
        self._starts = itertools.count()

    def add(self, count, **values):
        self.table = pd.concat([self.table, patients(count, self.table.index.max() + 1, **values)])

    def remove(self, count):
        """Return the sites of the removed rows."""
        sites = set(self.table.site[:count])
        self.table = self.table[count:]
        return sites

    def correct(self, rows, column="age"):
        self.table = self.table.copy()
        self.table.loc[self.table.index[rows], column] += 100

    def run(self, *analyses, sites=SITES, task=None, **more):
        """Return the error of a new study."""
        start = next(self._starts)
        options = COLUMNS | {"analyses": list(analyses)} | more
        task = task or TaskSettings("statistics", "t", options=options, kind="analysis")
        study = Study(f"study-{start}", task=task, privacy=Privacy(exchange="sum"))

        self.rows = {}
        for site in sites:
            path = self.folder / f"{site}.csv"
            self.table[self.table.site == site].drop(columns="site").to_csv(path, index=False)
            rows = self.rows[site] = load_rows(task, Data("table", path, id=self.identifier))
            rows.site = site
            rows.history = AnalysisHistory(self.folder / site, study, start, rows, lambda s=site: self.permissions[s])

        analysis = load_analysis(task, self.folder)
        self.transcript, error = run_locally(analysis, task.options, self.rows)
        for rows in self.rows.values():
            rows.history.save()
        assert recompute(analysis, task.options, self.transcript) == self.transcript.result
        self.tables = decode_tables(self.transcript.result)
        if task.name == "statistics":
            assert protect_result(self.transcript.result, task).tables.keys() == self.tables.keys()
        return error

    def is_refused(self, *analyses, **more):
        error = self.run(*analyses, **more)
        assert not error or "--allow-difference" in error
        return bool(error)

    def groups_with(self, table, column):
        frame = pd.DataFrame(self.tables[table].columns)
        return set(frame.group[frame[column].notna()])

    def means(self, variable):
        frame = pd.DataFrame(self.tables["summary"].columns)
        shown = frame[(frame.variable == variable) & frame["mean"].notna()]
        return dict(zip(shown.group, shown["mean"], strict=True))


@pytest.fixture(autouse=True)
def fixed_key(monkeypatch):
    monkeypatch.setattr(analysis_history.secrets, "token_bytes", bytes)


@pytest.fixture(params=["pid", False], ids=["id", "no-id"])
def sites(request, tmp_path):
    return Consortium(tmp_path, request.param)


@pytest.fixture
def with_id(tmp_path):
    return Consortium(tmp_path, "pid")


def test_identical_repeat_gives_the_same_result_also_from_a_reordered_export(sites):
    sites.table.loc[:2, "bmi"] = np.nan
    study = (BY_STAGE, CURVES, MODEL | {"terms": ["age", "bmi"], "by": "stage"}, COX)
    assert not sites.run(*study)
    first = sites.tables

    sites.table = sites.table.sample(frac=1, random_state=0).assign(comment="exported again")
    assert not sites.run(*study)
    assert sites.tables == first


@pytest.mark.parametrize("change", ["add", "remove", "correct"])
@pytest.mark.parametrize(("persons", "is_refused"), [(1, True), (9, True), (10, False)])
def test_one_to_nine_changed_persons_are_refused(sites, change, persons, is_refused):
    assert not sites.run(SUMMARY)
    getattr(sites, change)(slice(persons) if change == "correct" else persons)
    assert sites.is_refused(SUMMARY) == is_refused


def test_refusal_names_the_study_sums_no_value_and_tells_only_the_sites_concerned(sites):
    assert not sites.run(BY_STAGE, CURVES)
    concerned = sites.remove(1)

    assert "study-0" in sites.run(BY_STAGE, CURVES)
    assert not any(totals.floats for totals in sites.transcript.sums)
    assert len(sites.transcript.sums) == 4  # the size, the difference, the objections and the name
    assert {site for site, rows in sites.rows.items() if rows.history.has_reported} == concerned
    assert sites.is_refused(BY_STAGE, CURVES)


def test_ten_changes_of_several_kinds_and_columns_pass_in_every_table(with_id):
    study = (SUMMARY, CURVES | {"by": None}, MODEL | {"terms": ["age", "bmi"]}, COX)
    assert not with_id.run(*study)
    with_id.remove(3)
    with_id.add(3)
    with_id.correct(slice(2), "bmi")
    with_id.correct(slice(2, 4), "age")
    assert not with_id.run(*study)


def test_corrections_of_ten_rows_in_several_columns_pass_and_those_of_one_row_do_not(sites):
    assert not sites.run(SUMMARY, COX)
    for column in COLUMNS["numbers"]:
        sites.correct(slice(1), column)
    assert sites.is_refused(SUMMARY, COX)

    sites.correct(slice(1, 5), "age")
    sites.correct(slice(5, 10), "days")
    assert not sites.run(SUMMARY, COX)


def test_withdrawal_is_noticed_although_an_unused_column_has_changed_in_every_row(sites):
    sites.table["contacts"] = 1
    assert not sites.run(SUMMARY)
    sites.remove(1)
    sites.table = sites.table.assign(contacts=2)
    assert sites.is_refused(MODEL)


def test_person_with_many_rows_counts_once(with_id):
    with_id.add(30, pid="frequent", site="a")
    assert not with_id.run(SUMMARY)
    with_id.table = with_id.table[with_id.table.pid != "frequent"]
    assert with_id.is_refused(SUMMARY)


def test_withdrawal_is_noticed_after_the_site_has_declared_its_identifier(tmp_path):
    sites = Consortium(tmp_path, False)
    assert not sites.run(SUMMARY)
    sites.identifier = "pid"
    sites.remove(1)
    assert sites.is_refused(SUMMARY)


def test_similar_cohorts_are_refused_wherever_the_condition_stands(sites):
    sites.add(3, age=95)
    younger = {"age": {"to": 90}}
    assert not sites.run(BY_STAGE)
    assert sites.is_refused(MODEL, where=younger)
    assert sites.is_refused(MODEL | {"where": younger})
    assert sites.is_refused(MODEL, where=younger | {"stage": sorted(set(sites.table.stage[-3:]))[:1]})
    assert not sites.run(MODEL, where={"age": {"to": 70}})


def test_disjoint_cohorts_with_equal_counts_pass(sites):
    sites.table = pd.concat([sites.table.assign(age=40), sites.table.assign(age=60, pid=sites.table.pid + "b")])
    count = {"method": "count", "by": "dead"}
    assert not sites.run(count, where={"age": [40]})
    sites.remove(2)
    assert not sites.run(count, where={"age": [60]})


def test_other_columns_and_a_plain_count_pass_after_a_withdrawal(sites):
    assert not sites.run(SUMMARY | {"variables": ["bmi"]}, {"method": "count"})
    sites.remove(1)
    assert not sites.run({"method": "count"})
    assert not sites.run(MODEL)


def test_model_that_loses_a_few_incomplete_rows_is_refused(sites):
    sites.table.loc[:2, "bmi"] = np.nan
    assert not sites.run(SUMMARY)
    assert sites.is_refused(MODEL | {"terms": ["age", "bmi"]})
    assert not any(totals.floats for totals in sites.transcript.sums)
    assert not sites.run(MODEL)


def test_mean_over_a_few_more_rows_than_an_earlier_model_is_withheld_every_time(sites):
    sites.table.loc[:2, "bmi"] = np.nan
    assert not sites.run(MODEL | {"terms": ["age", "bmi"]})
    for _ in range(2):
        assert not sites.run(BY_STAGE)
        assert not sites.means("age")
        assert sites.means("bmi")
        assert sites.means("days")


def test_study_that_failed_for_too_few_rows_can_be_corrected(sites):
    sites.table = pd.concat([sites.table[sites.table.stage != "III"], patients(3, 1000, stage="III")])
    assert sites.run(SUMMARY, COX)
    assert not sites.run(SUMMARY, COX, where={"stage": ["I", "II"]})


def test_group_that_differs_by_few_is_withheld_with_a_group_that_has_changed_enough(sites):
    study = (BY_STAGE, CURVES, MODEL | {"by": "stage"})
    assert not sites.run(*study)
    sites.add(1, stage="II")
    sites.add(20, stage="I")

    for _ in range(2):  # the smallest group is unchanged, so withholding it would protect nobody
        assert not sites.run(*study)
        means = sites.means("bmi")
        assert means.keys() == {"all", "stage=III", "other groups"}
        assert means["stage=III"] == pytest.approx(sites.table.bmi[sites.table.stage == "III"].mean())
        assert sites.groups_with("survival", "survival") == {"stage=III"}
        assert sites.groups_with("logistic-subgroups", "estimate") == {"stage=III"}

    sites.add(12, stage="II")
    sites.add(12, stage="I")
    assert not sites.run(*study)
    assert sites.means("age").keys() == {"all", "stage=I", "stage=II", "stage=III"}


def test_tables_without_any_shown_group_keep_their_overall_figures(sites):
    study = (BY_STAGE, CURVES)
    assert not sites.run(*study)
    sites.add(2, stage="I")
    sites.add(2, stage="II")
    sites.add(20, stage="III")
    assert not sites.run(*study)
    assert sites.means("age") == {"all": pytest.approx(sites.table.age.mean())}
    assert sites.groups_with("survival", "survival") == {"all"}
    assert "stage" not in sites.tables["summary"].columns["variable"]


def test_group_that_was_withheld_to_protect_another_is_refused_alone_until_their_site_allows_it(sites):
    assert not sites.run(BY_STAGE)
    sites.add(1, stage="II", site="c")
    sites.add(20, stage="I")
    assert not sites.run(BY_STAGE)

    assert sites.is_refused(SUMMARY, where={"stage": ["I"]})
    sites.permissions["c"] = "first"
    assert not sites.run(SUMMARY, where={"stage": ["I"]})


@pytest.mark.parametrize("first", [SUMMARY, BY_STAGE])
def test_entries_from_which_a_near_one_would_follow_are_withheld_too(sites, first):
    parts = [SUMMARY | {"name": stage, "where": {"stage": [stage]}} for stage in ("I", "II", "III")]
    other_columns = SUMMARY | {"name": "other", "where": {"stage": ["I"]}, "variables": ["dead"]}
    study = [entry | {"variables": ["age"]} for entry in (first, *parts)]
    assert not sites.run(*study)
    sites.add(1, stage="II")
    sites.add(20, stage="I")

    for _ in range(2):
        assert sites.is_refused(*study, other_columns)
        assert {name for name, table in sites.tables.items() if table.error} == {"I", "II"}
        assert not sites.means("age").keys() & {"stage=I", "stage=II"}


@pytest.mark.parametrize("near", [{"where": {"stage": ["II"]}}, {"terms": ["age", "bmi"], "by": "stage"}])
def test_entry_that_differs_by_few_in_a_new_export_fails_alone(sites, near):
    study = (SUMMARY, MODEL | near, COX)
    assert not sites.run(*study)
    sites.add(1, stage="II")
    sites.add(20, stage="I", bmi=np.nan)

    for _ in range(2):
        assert sites.is_refused(*study)
        assert {name.partition("-")[0] for name, table in sites.tables.items() if table.error} == {"logistic"}
        assert sites.means("age") == {"all": pytest.approx(sites.table.age.mean())}


@pytest.mark.parametrize("first", [MODEL, SUMMARY])
def test_export_that_updates_the_follow_up_reveals_no_withdrawn_age(sites, first):
    assert not sites.run(first, COX)
    sites.remove(1)
    sites.correct(slice(300), "days")

    assert sites.is_refused(SUMMARY, MODEL, COX)
    assert [name for name, table in sites.tables.items() if table.error] == ["logistic"]
    assert not sites.means("age")


def test_permission_is_used_up_by_a_run_that_does_not_need_it(sites):
    assert not sites.run(SUMMARY)
    sites.permissions = dict.fromkeys(SITES, "first")
    assert not sites.run(SUMMARY)
    sites.remove(1)
    assert sites.is_refused(SUMMARY)


def test_cox_model_may_gain_a_term_that_a_few_rows_lack(sites):
    sites.table.loc[:1, "bmi"] = np.nan
    assert not sites.run(SUMMARY, COX)
    assert not sites.run(COX | {"terms": ["age", "stage", "bmi"]})


def test_withdrawal_is_noticed_in_an_export_with_new_identifiers(sites):
    assert not sites.run(SUMMARY)
    sites.remove(1)
    sites.table = sites.table.assign(pid=range(len(sites.table)))
    assert sites.is_refused(SUMMARY)


def test_few_changes_at_a_small_site_withhold_only_its_own_estimate_and_one_more(sites):
    model = MODEL | {"site_estimates": True}
    assert not sites.run(model)
    sites.add(1, site="c")
    sites.add(15, site="b")
    assert not sites.run(model)
    assert sites.groups_with("logistic-sites", "estimate") == {"a"}


def test_persons_of_a_site_that_is_in_only_one_study_count(sites):
    assert not sites.run(SUMMARY, sites=("a", "b"))
    sites.table = pd.concat([sites.table[sites.table.site != "c"], patients(4, 1000, site="c")])
    assert sites.is_refused(SUMMARY)

    sites.add(6, site="c")
    assert not sites.run(SUMMARY)


def test_permission_needs_every_site_concerned_and_covers_one_study(sites):
    assert not sites.run(BY_STAGE, CURVES)
    sites.table = sites.table.drop([sites.table.index[sites.table.site == site][0] for site in "ab"])

    sites.permissions |= {"a": "first", "c": "first"}
    assert sites.is_refused(BY_STAGE, CURVES)
    sites.permissions |= {"b": "first", "c": ""}
    assert not sites.run(BY_STAGE, CURVES)
    assert len(sites.means("age")) == 4

    assert not sites.run(BY_STAGE, CURVES)
    assert not sites.run(COX)
    sites.table = sites.table.drop(sites.table.index[sites.table.site == "a"][0])
    assert sites.is_refused(BY_STAGE, CURVES)


def test_plug_in_is_compared_with_plug_ins_and_with_statistics(sites, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (sites.folder / "total_age.py").write_text(PLUG_IN)
    name = "total_age:analysis"
    task = TaskSettings(name, "t", code_digest(name, sites.folder), kind="analysis")

    assert not sites.run(task=task)
    assert not sites.run(task=task)
    sites.remove(1)
    assert sites.is_refused(task=task)
    assert sites.is_refused(SUMMARY)


def test_digest_of_a_result_depends_on_a_secret_of_the_sites(with_id, monkeypatch):
    assert not with_id.run(MODEL)
    first = with_id.transcript.result

    shutil.rmtree(with_id.folder / "c")
    monkeypatch.setattr(analysis_history.secrets, "token_bytes", lambda size: b"k" * size)
    assert not with_id.run(MODEL)
    assert with_id.transcript.result != first
    assert with_id.tables["logistic"].columns == decode_tables(first)["logistic"].columns


def test_record_is_private_has_no_identifier_and_does_not_grow_with_the_rows(tmp_path):
    sizes = []
    for rows in (600, 30_000):
        folder = tmp_path / str(rows)
        folder.mkdir()
        sites = Consortium(folder, "pid")
        sites.table = patients(rows)
        assert not sites.run(BY_STAGE)

        files = [path for path in (folder / "a" / SKETCHES_DIR).rglob("*") if path.is_file()]
        assert {path.stat().st_mode & 0o777 for path in files} == {0o600}
        content = b"".join(path.read_bytes() for path in files)
        assert b"P0000" not in content
        sizes.append(len(content))
    assert sizes[1] < 1.05 * sizes[0]
