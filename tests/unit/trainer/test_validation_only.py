"""The trainer itself enforces ``rounds.validation_only``, and passes the study's own round numbers to the task."""

from functools import partial

import pytest
from torch import nn

from appliance.aggregation.counts import Counts
from appliance.common.clock import system_clock
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Data, Machine, Rounds
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.loading import task_loader
from appliance.trainer.process.study_session import Session, create_trainer
from appliance.trainer.task import Samples
from tests.unit.trainer.any_model_helpers import SETTINGS, CustomTask, rows

STUDY = Study("external", training=SETTINGS, rounds=Rounds(validation_only=("clinic",)))
LINEAR = partial(nn.Linear, 4, 3)


@pytest.fixture
def open_session(tmp_path, monkeypatch):
    def open_(task, node):
        monkeypatch.setattr(task_loader, "load", lambda *_, **__: task)
        trainer = create_trainer(STUDY, {STUDY.task.data: Data()}, Machine(), tmp_path, None, node=node)
        return Session(trainer, 0.0, tmp_path / "checkpoint", system_clock)

    return open_


def execute(session, kind, round_=1, **numbers):
    model = session.trainer.initial_model()
    return session.execute(WorkOrder(kind, round_, "", STUDY, **numbers), lambda: model, lambda *_: "")


def test_listed_site_evaluates_all_rows_and_refuses_to_train(open_session):
    task = CustomTask(LINEAR, with_all_rows_held_out=lambda: CustomTask(LINEAR, held_out=rows(count=256)))
    listed, other = open_session(task, "clinic"), open_session(task, "bank")
    assert Counts.none(3).decode_like(execute(listed, "judge").counts).cases == 256
    assert Counts.none(3).decode_like(execute(other, "train").counts).cases <= 200
    with pytest.raises(OperatorError, match=r"rounds\.validation_only"):
        execute(listed, "train")


def test_only_listed_site_may_have_empty_training_set(open_session):
    task = CustomTask(LINEAR)
    task.training = Samples(rows().features[:0], rows().targets[:0])
    session = open_session(task, "clinic")
    assert "only validates" in session.trainer.dry_run(session.trainer.initial_model())
    assert execute(session, "judge").samples == execute(session, "describe").samples == 0
    with pytest.raises(OperatorError, match="validation_only"):
        open_session(task, "bank")


def test_result_and_schedule_do_not_depend_on_cluster_round(open_session):
    seen = set()
    session = open_session(CustomTask(LINEAR, schedule=lambda round_, _: seen.add(round_) or 1.0), "bank")
    session.trainer.dry_run(session.trainer.initial_model())
    first, later = (execute(session, "train", round_, study_round=1) for round_ in (1, 39))
    assert first == later
    assert seen == {1}


@pytest.mark.parametrize("node", ["clinic", "bank"])
def test_every_site_rejects_local_layers(open_session, node):
    with pytest.raises(OperatorError, match=r"local_layers.*rounds\.validation_only"):
        open_session(CustomTask(LINEAR, local_layers=("bias",)), node)
