"""A real trainer whose table loads slowly, hangs, or does not fit into memory."""

import signal
import time

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.common.problems.faults import TABLE_TOO_LARGE
from appliance.config import template
from appliance.protocol.settings import Data, TaskSettings
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.process.table_memory import MAX_ATTEMPTS
from tests.end_to_end.process.trainer_helpers import HANG_TIMEOUT_S, Trainer
from tests.end_to_end.process.waiting import until

FAULTY_READER = """
import os, time
import appliance.tables.table as module
import appliance.trainer.tabular.task

def open_table(path, mapping, original=module.open_table):
    control = path.with_name("fault")
    with path.with_name("loads").open("a") as loads:
        loads.write(".")
    while control.read_text() == "slow":
        sum(range(10_000))
    if control.read_text() == "blocked":
        time.sleep(600)
    if control.read_text() == "killed":
        os.kill(os.getpid(), 9)
    if control.read_text() == "no memory":
        module.pa.allocate_buffer(2**50)
    return original(path, mapping)

module.open_table = open_table
"""


def write_table(folder, rows):
    (folder / "t.csv").write_text("x,y\n" + "".join(f"{row / 7},{row % 2}\n" for row in range(rows)))


@pytest.fixture
def trainer(tmp_path):
    write_table(tmp_path, 100)
    trainer = Trainer(tmp_path, prelude=FAULTY_READER)
    config = replace(trainer.config, data={"t": Data("table", tmp_path / "t.csv")})
    next(tmp_path.rglob("node.toml")).write_text(template.render(config))
    options = {"label": "y", "classes": ["0", "1"], "numbers": ["x"]}
    trainer.study = Study("table", task=TaskSettings("tabular", "t", options=options))
    with trainer.running():
        yield trainer


def begin_slow_load(trainer):
    trainer.control_file.write_text("slow")
    assignment = trainer.node.assign(WorkOrder("first", 0, None, trainer.study))
    until(lambda: trainer.node.trainer_status().job_wait, "the status shows the load")
    return assignment


@pytest.mark.release
def test_blocked_load_is_ended_and_slow_load_outlasts_timeout_and_round(trainer, tmp_path):
    trainer.control_file.write_text("blocked")
    with pytest.raises(OperatorError, match="hangs"):
        trainer.initial_model()

    trainer.node.cancel(begin_slow_load(trainer), "stop")
    time.sleep(HANG_TIMEOUT_S + 1)  # there is no condition to wait for: nothing must happen
    assert trainer.node.trainer_status().job_wait

    trainer.control_file.write_text("")
    trainer.initial_model()
    assert len((tmp_path / "loads").read_text()) == 2
    assert trainer.node.trainer_status().job_wait is None


def test_oversized_table_is_loaded_again_only_after_a_change(trainer, tmp_path):
    for fault in ["no memory", *["killed"] * (MAX_ATTEMPTS + 1)]:
        trainer.control_file.write_text(fault)
        with pytest.raises(OperatorError) as failure:
            trainer.initial_model()
        assert str(failure.value) == TABLE_TOO_LARGE
    assert len((tmp_path / "loads").read_text()) == MAX_ATTEMPTS

    write_table(tmp_path, 101)
    begin_slow_load(trainer)
    trainer.process.send_signal(signal.SIGTERM)
    assert trainer.process.wait(10) == 0
