"""An analysis at one site: what it refuses, and that its rows stay fixed."""

import contextlib
import sys

import msgspec
import pytest

from appliance.aggregation import exact_sums
from appliance.analysis.result import decode_tables
from appliance.analysis.versions import analysis_fingerprint
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.transcript import Contribution, Transcript
from appliance.site.work_orders import WorkOrder
from appliance.trainer.loading import task_loader
from appliance.trainer.loading.task_code import code_digest
from appliance.trainer.process.analysis_loader import load_analysis
from appliance.trainer.process.analysis_session import RECORDS_DIR, AnalysisSession

pytestmark = pytest.mark.slow

PLUG_IN = """
from pathlib import Path

def analysis(rows, options):
    (a,) = yield [rows.numbers("a").sum()]
    if Path(__file__).with_name("fail").exists():
        raise KeyError("once")
    (b,) = yield [rows.numbers("b").sum()]
    return {"sums": {"a": [a], "b": [b]}}

def no_generator(rows, options):
    return {}

def factory(data, options, cache):
    pass
"""
TABLE = "a,b,c\n1,10,x\n2,20,y\n"


class Site:
    started_at = 0.0

    def __init__(self, folder):
        self.folder, self.file = folder, folder / "table.csv"
        (folder / "two_sums.py").write_text(PLUG_IN)
        self.file.write_text(TABLE)
        self.study = Study("sums", task=self.task("analysis"), privacy=Privacy(exchange="sum"))
        self.transcript = Transcript(self.study.digest)
        self.restart()

    def task(self, function):
        name = f"two_sums:{function}"
        return TaskSettings(name, "t", code_digest(name, self.folder), kind="analysis")

    def restart(self, **data):
        datasets = {"t": Data("table", self.file, **data)}
        self.session = AnalysisSession(self.study, datasets, self.folder / "trainer", self.folder, "north")

    def execute(self, kind="analyze", task="", started_at=0.0):
        return self.session.execute(
            WorkOrder(kind, 1, None, self.study, task, started_at=started_at or self.started_at), self.transcript.encode
        )

    def add(self):
        each = Contribution.decode(self.execute())
        self.transcript = exact_sums.extend_transcript(self.transcript, each.question, each.numbers, 1)

    def add_first(self):
        """Add the comparison with earlier studies, and then the plug-in's first sum."""
        self.add()
        self.add()

    def finish(self):
        while self.transcript.result is None:
            self.add()
        return decode_tables(self.transcript.result)["sums"].columns


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield Site(tmp_path)
    sys.modules.pop("two_sums", None)


@pytest.mark.parametrize("sums", [0, 1, 2, 3])
def test_restart_at_any_sum_gives_the_same_result(site, sums):
    for _ in range(sums):
        site.add()
    site.restart()
    assert site.finish() == {"a": [3], "b": [30]}


def second_analysis(site, table):
    """Return another study of the same site, on another table."""
    other = Site(site.folder)
    other.file = site.folder / "other.csv"
    other.file.write_text(table)
    other.study = msgspec.structs.replace(site.study, name="other")
    other.transcript = Transcript(other.study.digest)
    other.restart()
    return other


@pytest.mark.ci_cases("False-abba", "False-aabb", "True-abab")
@pytest.mark.parametrize("order", ["abab", "abba", "baab", "aabb"])
@pytest.mark.parametrize("restarts", [False, True])
def test_only_one_of_two_near_analyses_sums_values_in_any_order(site, order, restarts):
    other = second_analysis(site, TABLE + "3,30,z\n")

    analyses = {"a": site, "b": other}
    for name in order + "ab" * 8:
        analysis = analyses[name]
        if restarts:
            analysis.restart()
        if analysis.transcript.result is None:
            with contextlib.suppress(OperatorError):
                analysis.add()

    results = [analysis.transcript.result or b"{}" for analysis in analyses.values()]
    assert sum("sums" in decode_tables(result) for result in results) == 1


def test_overlapping_analysis_of_far_more_rows_passes(site):
    other = second_analysis(site, TABLE + "3,30,z\n" * 10)

    site.add()
    other.finish()
    assert site.finish() == {"a": [3], "b": [30]}


@pytest.mark.parametrize("table", [TABLE + "3,30,z\n", TABLE.replace("20", "21")], ids=["used", "not-yet-used"])
def test_changed_column_is_refused_until_the_file_is_restored(site, table):
    site.add_first()
    site.file.write_text(table)
    site.restart()
    with pytest.raises(OperatorError, match="restore the file"):
        site.execute()
    site.file.write_text(TABLE)
    assert site.finish() == {"a": [3], "b": [30]}


@pytest.mark.parametrize("data", [{"values": {"a": {"2": ""}}}, {"shards": 2}])
def test_changed_settings_are_refused(site, data):
    site.add()
    site.restart(**data)
    with pytest.raises(OperatorError, match=r"node\.toml"):
        site.execute()


def test_repeated_first_sum_is_refused_on_other_rows(site):
    site.execute()
    site.file.write_text(TABLE + "3,30,z\n")
    site.restart()
    with pytest.raises(OperatorError, match="study stop sums"):
        site.execute()


def test_file_may_be_saved_again_once_all_columns_are_used(site):
    site.add_first()
    site.add()
    site.file.write_text(TABLE.replace(",", ";"))
    site.restart()
    assert site.finish() == {"a": [3], "b": [30]}


def test_study_that_starts_again_uses_the_present_rows(site):
    site.finish()
    site.transcript = Transcript(site.study.digest)
    site.started_at = 1.0
    site.file.write_text(TABLE + 10 * "3,30,z\n")
    site.restart()
    site.execute("first")
    assert site.finish() == {"a": [33], "b": [330]}


def test_replay_on_changed_rows_leaves_the_record_of_the_summed_rows(site):
    site.add_first()
    site.file.write_text(TABLE + "3,30,z\n")
    site.restart()
    with pytest.raises(OperatorError, match="restore the file"):
        site.execute()

    site.transcript = Transcript(site.study.digest)
    site.started_at = 1.0
    while site.transcript.result is None:
        site.add()
    assert decode_tables(site.transcript.result) == {}


def test_missing_record_is_refused_after_the_first_sum(site):
    site.add()
    (record,) = (site.folder / "trainer" / RECORDS_DIR).glob("*.json")
    record.unlink()
    with pytest.raises(OperatorError, match="stop the study"):
        site.execute()


def test_restored_record_of_an_earlier_start_is_refused(site):
    site.add()
    site.restart()
    with pytest.raises(OperatorError, match="can't tell which rows"):
        site.execute(started_at=1.0)


def test_run_that_raised_is_discarded(site):
    site.add_first()
    (site.folder / "fail").touch()
    with pytest.raises(KeyError):
        site.execute()
    (site.folder / "fail").unlink()
    assert site.finish() == {"a": [3], "b": [30]}


def test_other_fingerprint_kind_or_transcript_is_refused(site):
    site.execute(task=site.session.fingerprint)
    with pytest.raises(OperatorError, match="same release"):
        site.execute(task="statistics 0")
    with pytest.raises(OperatorError, match="train"):
        site.execute("train")
    site.transcript = Transcript(Study("other").digest)
    with pytest.raises(OperatorError, match="not those of"):
        site.execute()


def test_data_with_a_privacy_budget_is_refused(site):
    with pytest.raises(OperatorError, match="privacy budget"):
        site.restart(epsilon=8.0)


def test_site_outside_the_study_never_contributes(site):
    site.study = msgspec.structs.replace(site.study, privacy=Privacy(exchange="sum", sites=("a", "b", "c")))
    with pytest.raises(OperatorError, match=r"privacy\.sites"):
        site.restart()


def test_analysis_that_fails_without_totals_does_not_start(site):
    site.study = msgspec.structs.replace(site.study, task=site.task("no_generator"))
    site.restart()
    with pytest.raises(OperatorError, match="not a generator"):
        site.execute("first")


def test_changed_code_is_not_imported(site):
    (site.folder / "two_sums.py").write_text(PLUG_IN + "\n")
    with pytest.raises(OperatorError, match=r"task\.code"):
        site.restart()


def test_task_of_the_other_kind_names_the_key(site):
    for task in (site.task("factory"), *(TaskSettings(name, kind="analysis") for name in ("tabular", "script"))):
        with pytest.raises(OperatorError, match=r"remove task\.kind"):
            load_analysis(task, site.folder)
    for task in (TaskSettings("statistics"), msgspec.structs.replace(site.study.task, kind=msgspec.UNSET)):
        with pytest.raises(OperatorError, match='kind = "analysis"'):
            task_loader.load(task, Data(), site.folder, site.folder)


def test_order_of_an_earlier_version_is_rejected(site):
    with pytest.raises(OperatorError):
        site.execute("first", analysis_fingerprint(site.study.task, 1))
    assert site.execute("first", analysis_fingerprint(site.study.task))


@pytest.mark.parametrize(("method", "is_refused"), [("poisson", True), ("linear", False)])
def test_approval_of_release_0_4_does_not_cover_further_sums(site, method, is_refused):
    options = {"numbers": ["a", "b"], "analyses": [{"method": method, "outcome": "a", "terms": ["b"]}]}
    task = TaskSettings("statistics", "t", options=options, kind="analysis")
    site.study = Study("paper", task=task, privacy=Privacy(exchange="sum"))
    earlier_approvals = [site.study]
    datasets = {"t": Data("table", site.file)}
    site.session = AnalysisSession(
        site.study,
        datasets,
        site.folder / "trainer",
        None,
        "north",
        has_earlier_approval=earlier_approvals.__contains__,
    )

    if is_refused:
        with pytest.raises(OperatorError, match="study refuse paper"):
            site.execute("first", analysis_fingerprint(task))
        earlier_approvals.clear()
    assert site.execute("first", analysis_fingerprint(task))
