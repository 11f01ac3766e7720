"""Which dry runs a node orders, and what it makes of their results."""

from types import SimpleNamespace
from typing import get_args

import pytest

from appliance.common.data_problems import ReadinessProblem
from appliance.common.ids import start_id
from appliance.federation.runtime.readiness import Readiness, SiteStudy
from appliance.node.site_readiness import ReadinessObserver
from appliance.protocol.approval_terms import ApprovalTerms, Original
from appliance.protocol.operator_requests import SetApproval
from appliance.protocol.settings import Privacy, StudiesSettings, TaskSettings
from appliance.protocol.study import Study
from appliance.sdk import readiness as waiting
from appliance.sdk.views.status import ReadinessView
from appliance.site.dry_runs import DryRunOrder, DryRunResult
from appliance.site.work_orders import WorkOrder
from tests.unit.federation.rounds.cores import START, STUDY, change_entry, new_core

TABLE = Study("table", task=TaskSettings("tabular"))
READY = DryRunResult(state="ready")
NO_COLUMN = DryRunResult(state="failed", problem="missing-column")


def track(study):
    readiness = Readiness()
    tracked = SiteStudy(DryRunOrder(id=start_id(study.digest, 0.0), study=study))
    readiness.studies[tracked.order.id] = tracked
    return readiness, tracked


def work(study):
    return WorkOrder(kind="train", round=1, base=None, study=study)


def test_site_is_skipped_until_a_dry_run_passes():
    readiness, study = track(TABLE)
    readiness.on_work(work(TABLE), DryRunResult(state="failed"))

    for result, is_skipped in ((NO_COLUMN, True), (DryRunResult(state="checking"), True), (READY, False)):
        readiness.on_dry_run(study.order.id, result)
        assert study.would_fail is is_skipped
    assert readiness.result(study, now=0) == READY


def test_successful_work_overrides_a_late_dry_run():
    readiness, study = track(TABLE)
    assert readiness.poll(work(TABLE), now=0) == []
    readiness.on_work(work(TABLE), READY)
    readiness.on_dry_run(study.order.id, NO_COLUMN)

    assert not study.would_fail
    assert readiness.poll(None, now=0) == []


def test_passing_dry_run_does_not_hide_failed_work():
    readiness, study = track(TABLE)
    readiness.on_work(work(TABLE), DryRunResult(state="failed"))
    readiness.on_dry_run(study.order.id, READY)
    assert readiness.result(study, now=0).state == "failed"


def test_images_are_loaded_only_by_an_idle_trainer():
    readiness, study = track(Study("images", task=TaskSettings("images")))
    [order] = readiness.poll(work(TABLE), now=0)
    assert not order.loads_data

    readiness.on_dry_run(study.order.id, DryRunResult(state="partial"))
    [order] = readiness.poll(None, now=0)
    assert order.loads_data
    assert order.needs_result


@pytest.mark.parametrize("kind", get_args(ReadinessProblem))
def test_private_study_reveals_nothing_that_depends_on_a_row(kind):
    readiness, study = track(Study("private", task=TaskSettings("tabular"), privacy=Privacy("sealed", epsilon=1.0)))
    readiness.on_dry_run(study.order.id, DryRunResult(state="failed", problem=kind))

    is_public = kind in ("missing-dataset", "missing-software", "privacy-budget", "missing-column")
    assert (study.shared_problem is not None) is is_public
    assert is_public or not study.would_fail


def test_no_result_is_expected_without_a_trainer():
    readiness, study = track(TABLE)
    readiness.poll(None, now=0)
    assert readiness.result(study, now=1).state == "checking"
    assert readiness.result(study, now=60).state == "unknown"


@pytest.mark.parametrize("state", ["unapproved", "checking", "failed", "unknown"])
def test_wait_ends_with_a_printable_warning(monkeypatch, state):
    monkeypatch.setattr(waiting, "TIMEOUT_S", 0.01)
    monkeypatch.setattr(waiting, "SETTLE_S", 0.01)
    status = SimpleNamespace(readiness={"table": ReadinessView(state=state, reason="\x1b[2J")})

    details = SimpleNamespace(study=SimpleNamespace(is_private_script=False))

    report = waiting.await_readiness(SimpleNamespace(status=lambda _: status, study=lambda _: details), "table")
    [warning] = report.warnings
    assert warning.isprintable()
    assert not report.is_ready


@pytest.mark.parametrize("task", ["tabular", "images", "script"])
@pytest.mark.parametrize("kind", ["missing-dataset", "missing-software", "privacy-budget"])
def test_any_task_is_skipped_once_its_failure_is_certain(task, kind):
    readiness, study = track(Study("any", task=TaskSettings(task)))
    for state, is_skipped in (("partial", False), ("failed", True), ("partial", True)):
        readiness.on_dry_run(study.order.id, DryRunResult(state=state, problem=kind))
        assert study.would_fail is is_skipped

    readiness.on_dry_run(study.order.id, DryRunResult(state="partial"))
    assert not study.would_fail


def test_interrupted_dry_run_resolves_nothing():
    readiness, study = track(TABLE)
    readiness.on_dry_run(study.order.id, NO_COLUMN)
    readiness.on_dry_run(study.order.id, DryRunResult(state="failed", reason="the file has changed"))
    assert study.shared_problem == "missing-column"


def test_failure_of_a_variant_is_forgotten_once_it_has_its_own_approval():
    core = new_core()
    original = Original(study="original", digest=TABLE.digest)
    core.studies.by_name[STUDY.name].set_terms("node0", ApprovalTerms(variant_of=original))
    readiness = Readiness()
    trainer = SimpleNamespace(readiness=readiness, idle_policy=SimpleNamespace(may_train=True))
    observer = ReadinessObserver(core, SimpleNamespace(trainer=trainer, clock=lambda: START), StudiesSettings())
    observer.update()
    [variant] = readiness.studies.values()
    variant.work = DryRunResult(state="failed")

    approval = SetApproval(STUDY.name, STUDY.digest, approves=True)
    core.on_entries_committed([change_entry(approval, "node0")], START)
    observer.update()
    [approved] = readiness.studies.values()
    assert not approved.has_failed_work
