"""The node's record of the epsilons that a study's code has reported."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from appliance.backup.stored_paths import find_stored_path
from appliance.common.errors import UnaccountedError
from appliance.node.handlers.participant_jobs import ParticipantJobs
from appliance.node.handlers.reported_epsilons import ReportedEpsilons
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder, WorkResult

STUDY = Study("s", task=TaskSettings("script", data="d"), privacy=Privacy("sum", epsilon=3.0))
TRAIN = WorkOrder("train", 3, STUDY.digest, STUDY, study_round=1, started_at=1.0)
EVALUATE = replace(TRAIN, kind="judge", study_round=0)
VALIDATE = replace(TRAIN, kind="judge", is_validation_only=True)


def submit(path, epsilon, order=TRAIN, *, budget=3.0, is_with_trainer=False, logged=(0, 0.0)):
    """Return the epsilon that a newly started node sends for a result."""
    trainer = Mock(**{"run.return_value": WorkResult(STUDY.digest, samples=100, epsilon=epsilon)})
    stores = {name: Mock() for name in ("evaluations", "encoder", "column_sums", "overlaps", "data_reports", "archive")}
    models = Mock(**{"has.return_value": False})
    datasets = {"d": Data("digits", epsilon=budget)}
    jobs = ParticipantJobs(trainer, models, Mock(), bytes, datasets=datasets, epsilons=ReportedEpsilons(path), **stores)

    assignment = jobs.assign(order)
    assignment.is_with_trainer = is_with_trainer
    assignment.last_contribution, assignment.committed_epsilon = logged
    return jobs.train(assignment).epsilon


@pytest.fixture
def path(tmp_path):
    return tmp_path / "epsilons"


@pytest.mark.parametrize("order", [TRAIN, VALIDATE])
def test_fall_outlasts_restarts_and_ends_all_work_of_that_start(path, order):
    submit(path, 2.95, order)
    for epsilon, later in ((2.04, order), (2.99, order), (0.0, EVALUATE)):
        with pytest.raises(UnaccountedError):
            submit(path, epsilon, later)

    assert submit(path, 1.0, replace(order, started_at=2.0)) == 1.0


def test_site_without_a_budget_reports_more_than_the_study_allows_after_a_fall(path):
    submit(path, 2.95, budget=None)
    assert submit(path, 2.04, budget=None) > 3
    assert submit(path, 0.0, EVALUATE, budget=None) > 3


def test_repeated_rounds_and_evaluations_are_no_fall(path):
    for epsilon, order in ((2.0, TRAIN), (2.0, TRAIN), (0.0, VALIDATE), (0.0, EVALUATE), (0.1, EVALUATE), (3.0, TRAIN)):
        assert submit(path, epsilon, order) == epsilon


@pytest.mark.parametrize("epsilon", [0.0, 50.0])
def test_corrected_code_continues_after_an_update_that_was_not_sent(path, epsilon):
    with pytest.raises(UnaccountedError):
        submit(path, epsilon)
    assert submit(path, 1.0) == 1.0


def test_only_code_without_a_ledger_is_recorded(path):
    exact = replace(TRAIN, study=replace(STUDY, privacy=Privacy("sum")))
    built_in = replace(TRAIN, study=replace(STUDY, task=TaskSettings("ann", data="d")))
    submit(path, 1.0, exact, budget=None)
    submit(path, 1.0, built_in, is_with_trainer=True)
    assert not path.exists()

    with pytest.raises(UnaccountedError):
        submit(path, 0.0, built_in)


def test_evaluation_after_lost_reports_does_not_hide_the_loss(path):
    submit(path, 0.0, replace(VALIDATE, round=8), logged=(7, 2.8))
    with pytest.raises(UnaccountedError):
        submit(path, 0.7, replace(TRAIN, round=9), logged=(8, 2.8))


@pytest.mark.parametrize("epsilons", [(2.0,), (1.0, 0.5)], ids=["higher", "fallen"])
def test_restore_keeps_what_the_machine_has_recorded_since_the_backup(tmp_path, epsilons):
    backup, machine = tmp_path / "backup", tmp_path / "machine"
    submit(backup, 1.0)
    for epsilon in epsilons:
        submit(machine, epsilon, budget=None)

    find_stored_path("state/epsilons").action.add(backup, machine)
    with pytest.raises(UnaccountedError):
        submit(backup, 1.5)
