"""The trainer starts training alone only in its spare time, and gives up after repeated failures."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from appliance.protocol.study import Study
from appliance.site.alone_orders import AloneOrder, AloneOrders
from appliance.trainer.loading.workspace import alone_state_path
from appliance.trainer.process import alone_process
from appliance.trainer.process.personal_process import DELETION_GRACE_S, MAX_FAILURES

STUDY = Study(name="s")
ORDER = AloneOrder(ending=STUDY.digest, study=STUDY, started_at=0.0, site="a", rounds=1)
DUE = AloneOrders(orders=[ORDER], is_idle=True, may_train=True)


@pytest.fixture
def trainer(tmp_path, monkeypatch):
    """A trainer whose children exit at once, with ``status``."""
    trainer = SimpleNamespace(listed=DUE, status=0, results=[], fork=MagicMock(return_value=1), personal=MagicMock())
    trainer.personal.precedes.return_value = False
    monkeypatch.setattr(alone_process, "fetch_orders", lambda _: trainer.listed)
    monkeypatch.setattr(alone_process, "send_result", lambda _, result: trainer.results.append(result.record.state))
    monkeypatch.setattr(alone_process, "fork_child", trainer.fork)
    monkeypatch.setattr(alone_process, "clean_up_child", MagicMock())
    monkeypatch.setattr(alone_process.os, "waitpid", lambda pid, _: (pid, trainer.status))
    setup = MagicMock(directory=tmp_path, socket=tmp_path / "socket")
    process = alone_process.AloneProcess(setup, trainer.personal, MagicMock())
    trainer.poll = lambda now=0.0: process.poll(now, stopping=False)
    return trainer


@pytest.mark.parametrize("listed", [None, replace(DUE, is_idle=False), replace(DUE, may_train=False)])
def test_nothing_starts_without_a_node_or_spare_time(trainer, listed):
    trainer.listed = listed
    assert not trainer.poll()


def test_personal_epochs_come_first(trainer):
    trainer.personal.precedes.return_value = True
    assert not trainer.poll()


def test_missing_initial_model_is_awaited_while_other_studies_train_alone(trainer):
    waiting = replace(ORDER, awaits_base=True)
    trainer.listed = replace(DUE, orders=[waiting])
    assert not trainer.poll()

    trainer.listed = replace(DUE, orders=[waiting, ORDER])
    assert trainer.poll()


def test_yields_are_no_failures(trainer):
    for _ in range(4 * MAX_FAILURES):
        trainer.poll()

    assert trainer.fork.call_count == 2 * MAX_FAILURES
    assert not trainer.results


def test_repeated_failures_are_reported_until_the_node_has_them(trainer):
    trainer.status = 1 << 8
    for _ in range(2 * MAX_FAILURES + 1):
        trainer.poll()
    trainer.listed = replace(DUE, orders=[replace(ORDER, has_failed=True)])
    trainer.poll()

    assert trainer.fork.call_count == MAX_FAILURES
    assert trainer.results == ["failed"]


def test_state_of_a_deleted_study_is_removed_after_the_grace_period(trainer, tmp_path):
    state = alone_state_path(tmp_path, ORDER.ending)
    state.mkdir(parents=True)
    trainer.listed = replace(DUE, orders=[])
    trainer.poll()
    assert state.exists()

    trainer.poll(DELETION_GRACE_S + 1)
    assert not state.exists()
