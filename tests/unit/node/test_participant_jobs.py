"""A site's stores, reports and data checks while several studies run side by side."""

import asyncio
import os
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from appliance.aggregation.counts import Counts
from appliance.federation.storage.site_statistics import ColumnSumsStore, SiteStatistics
from appliance.federation.storage.updates import PendingUpdate, UpdateStore
from appliance.node.handlers import data_checks, data_reporter, participant_jobs
from appliance.node.handlers.data_checks import DataCheckHandler
from appliance.node.handlers.data_reporter import DataReporter
from appliance.node.handlers.participant_jobs import FinishedWork, ParticipantJobs
from appliance.protocol.data_reports import DataReport, DataState
from appliance.protocol.messages import ColumnTotals
from appliance.protocol.model_metadata import ANALYSIS_ROUND, INITIAL_MODEL, STATISTICS_ROUND, TRAINING_ROUND
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import InitialModel, Study
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.site.work_orders import Assignment, WorkOrder, WorkResult
from tests.unit.federation.rounds.entries import Log

CHANGED = DataState(revision=1, changes=1)


class Site:
    """The jobs of node1, which has approved the studies ``a`` and ``b``."""

    def __init__(self, directory):
        self.log = Log()
        self.log.studies.protocol = PROTOCOL_VERSION
        for name in ("a", "b"):
            self.log.start(name, "node1", "node2")
            self.log.train(name, None)

        self.data_report = None
        self.after_upload = lambda: None
        self.trainer = Mock(**{"run.side_effect": self._run})
        self.updates = UpdateStore(directory / "update")
        self.column_sums = ColumnSumsStore(directory / "column-sums")
        stores = {
            name: Mock() for name in ("evaluations", "encoder", "overlaps", "data_reports", "archive", "epsilons")
        }
        models = Mock(**{"has.return_value": False})
        self.jobs = ParticipantJobs(
            self.trainer, models, self.updates, os.urandom, column_sums=self.column_sums, datasets={}, **stores
        )

        self.context = Mock(clock=lambda: 0.0)
        self.context.core = Mock(node="node1", leader="node0", studies=self.log.studies, stored=frozenset())
        self.context.executor.run_in_pool.side_effect = lambda job, on_done, _: on_done(job())

    def _run(self, assignment):
        assignment.data_report = self.data_report
        digest = self.updates.weights.put(assignment.order.study.name.encode())
        self.after_upload()
        return WorkResult(digest, samples=10, counts=Counts.empty_for(assignment.order).encode())

    def order(self, name, kind=TRAINING_ROUND):
        state = self.log.studies.by_name[name]
        return WorkOrder(kind, self.log.studies.next_round, state.lineage.head.digest, state.study)

    def train(self, name):
        return self.jobs.train(self.jobs.assign(self.order(name)))

    def report(self, unreported):
        reporter = DataReporter(self.context, send=self._commit, random=os.urandom)
        return asyncio.run(reporter.report(unreported))

    def _commit(self, _, request):
        assert self.log.submit("node1", request) == ""
        return True

    def data_checks(self):
        shares = Mock(needs_save=False, **{"warnings.return_value": []})
        return DataCheckHandler(self.context, Mock(last_result=None), jobs=self.jobs, shares=shares)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(data_reporter, "POLL_INTERVAL_S", 0)
    return Site(tmp_path)


def test_analysis_and_initial_model_leave_the_training_assignment(site):
    training = site.jobs.assign(site.order("a"))
    analysis = site.jobs.assign(site.order("b", ANALYSIS_ROUND))
    site.jobs.assign(site.order("b", INITIAL_MODEL))
    assert (site.jobs.assignment, site.jobs.analysis) == (training, analysis)


@pytest.mark.parametrize("is_restartable", [False, True])
def test_initial_model_of_bundled_program_says_whether_it_can_be_restarted(site, monkeypatch, is_restartable):
    digest = site.order("a").base
    monkeypatch.setattr(participant_jobs, "initial_model_chunks", Mock())
    monkeypatch.setattr(participant_jobs, "describe_initial_model", lambda *_: InitialModel(digest))
    study = Study("script", task=TaskSettings("script", bundle=digest))
    assignment = site.jobs.assign(WorkOrder(INITIAL_MODEL, 0, None, study))
    assignment.is_restartable = is_restartable

    assert site.jobs.create_initial_model(assignment).has_own_loop is not is_restartable


def test_upload_outlasts_a_whole_job_of_the_other_thread(site):
    def run_other_job():
        site.after_upload = lambda: None
        site.train("b")

    site.after_upload = run_other_job
    site.train("a")
    assert isinstance(site.updates.get("a"), PendingUpdate)


def test_upload_of_cancelled_work_is_removed(site):
    orphan = site.updates.weights.put(b"orphan")
    site.train("a")
    assert not site.updates.weights.has(orphan)


def test_report_is_committed_after_rounds_of_another_study(site):
    site.data_report = DataReport(state=CHANGED)
    unreported = site.train("a")
    site.log.train("b", None, None)
    assert site.report(unreported) is unreported.result


def test_unreported_result_outlasts_a_pause_and_the_work_of_another_study(site):
    site.data_report = DataReport(state=CHANGED)
    unreported = site.train("a")
    site.log.set_state("a", "pause")
    assert site.report(unreported) is None

    site.data_report = None
    site.train("b")
    site.log.train("b", None)
    site.log.set_state("a", "resume")

    assert site.train("a") is unreported
    site.jobs.store_update(unreported.assignment, site.report(unreported))
    assert isinstance(site.updates.get("a"), PendingUpdate)


def test_unreported_result_is_not_used_after_its_study_has_moved_on(site):
    site.data_report = DataReport(state=CHANGED)
    unreported = site.train("a")
    site.log.train("a", None)

    assert site.report(unreported) is None
    assert site.jobs.assign(unreported.assignment.order) is not unreported.assignment


def test_alternating_studies_on_one_dataset_both_warn_of_swapped_labels(site, monkeypatch):
    monkeypatch.setattr(data_checks, "Counts", Mock())
    monkeypatch.setattr(data_checks, "has_two_classes", lambda _: True)
    monkeypatch.setattr(data_checks, "find_inverted_auroc", lambda _: 0.1)
    monkeypatch.setattr(data_checks, "auroc_warning", lambda study, _: study.name)
    monkeypatch.setattr(data_checks, "data_fault", sorted)
    handler = site.data_checks()

    for _ in range(2):
        for name in ("a", "b"):
            assignment = Assignment(replace(site.order(name), classes=2))
            site.jobs.unchecked_work.append(FinishedWork(assignment, WorkResult(assignment.order.base)))
        for name in ("b", "a"):
            site.log.train(name, None)
            handler.advance()
    site.context.executor.faults.report.assert_called_with(["a", "b"])


def test_column_sums_get_the_totals_of_their_own_study(site):
    order = site.order("a", STATISTICS_ROUND)
    site.column_sums.put("data", SiteStatistics("a", order.study.digest, order.round, content=b""))
    handler = site.data_checks()

    for name in ("b", "a", "b"):
        entry = site.log.next_proposal(name)
        handler.on_column_totals("node0", ColumnTotals(round=entry.round, model=entry.digest, content=name.encode()))
        site.log.train(name, None)
    assert site.column_sums.latest["data"].totals.content == b"a"
