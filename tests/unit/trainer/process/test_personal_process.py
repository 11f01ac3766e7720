"""Personal epochs that can't continue end with their cause."""

import shutil
from types import SimpleNamespace
from unittest.mock import MagicMock

import msgspec
import pytest

from appliance.common.errors import OperatorError
from appliance.protocol.study import Study, TaskSettings
from appliance.site.own_model import pending_path
from appliance.site.work_orders import SiteInfo
from appliance.trainer.loading.workspace import kept_state_path
from appliance.trainer.process import personal_process
from appliance.trainer.programs.own_model import NOT_APPROVED, STATE_LOST, OwnModel
from appliance.trainer.programs.study_state import LocalStudyState
from appliance.trainer_jobs.model import own_model as export

STUDY = Study(name="s", task=TaskSettings("script"))


@pytest.fixture
def trainer(tmp_path, monkeypatch):
    """A trainer that has seen the pending epochs of an open study."""
    own = OwnModel(tmp_path, STUDY)
    pending = pending_path(kept_state_path(tmp_path, STUDY), "s")
    pending.parent.mkdir(parents=True)
    pending.touch()
    own.is_script_running()  # creates the workspace

    site = MagicMock()
    site.__enter__.return_value = site
    reports = []
    monkeypatch.setattr(personal_process, "Site", lambda *_: site)
    monkeypatch.setattr(personal_process, "TrainerApprovals", MagicMock())
    monkeypatch.setattr(personal_process, "find_pending", lambda _: [own] * own.is_pending)
    monkeypatch.setattr(personal_process, "report_script", lambda _, __, *report: reports.append(report))
    monkeypatch.setattr(export, "trainer_dir", lambda _: tmp_path)
    process = personal_process.PersonalProcess(MagicMock(directory=tmp_path))

    def poll(listed, state):
        site.ask.return_value = msgspec.json.encode(SiteInfo(studies={"s": listed}))
        monkeypatch.setattr(personal_process, "fetch_study_state", lambda *_: state)
        assert not process.poll(0.0, stopping=False)

    poll("open", LocalStudyState.ACTIVE)
    return SimpleNamespace(own=own, poll=poll, reports=reports, kept=pending.parent)


def assert_ended(trainer, cause):
    [(state, text)] = trainer.reports
    assert state == "failed"
    assert cause in text
    assert not trainer.own.is_pending
    with pytest.raises(OperatorError, match=cause):
        export.ScriptModelJob(config=None, study=STUDY).run(None)


def test_a_restore_is_named_once(trainer):
    shutil.rmtree(trainer.kept)
    for _ in range(2):
        trainer.poll("finished", LocalStudyState.FINISHED)
    assert_ended(trainer, STATE_LOST)


def test_a_lost_approval_ends_them_once_the_study_has_finished(trainer):
    trainer.poll("open", LocalStudyState.REFUSED)
    assert trainer.own.is_pending
    trainer.poll("finished", LocalStudyState.REFUSED)
    assert_ended(trainer, NOT_APPROVED)


def test_a_refusal_that_has_removed_the_state_is_not_taken_for_a_restore(trainer):
    shutil.rmtree(trainer.kept)
    trainer.poll("open", LocalStudyState.REFUSED)
    trainer.poll("finished", LocalStudyState.FINISHED)
    assert_ended(trainer, NOT_APPROVED)


def test_finished_epochs_are_not_reported(trainer):
    trainer.own.discard_state()
    trainer.poll("finished", LocalStudyState.FINISHED)
    assert not trainer.reports
