"""An analysis in the real task process: a long sum is no hang, and it ends when it must."""

import signal
import time

import pytest
from msgspec.structs import replace

from appliance.common.errors import OperatorError
from appliance.config import template
from appliance.protocol.settings import Data, Privacy, TaskSettings
from appliance.protocol.study import Study
from appliance.protocol.transcript import Contribution, Transcript
from appliance.site.work_orders import WorkOrder
from appliance.trainer.loading.task_code import code_digest
from tests.end_to_end.process.trainer_helpers import HANG_TIMEOUT_S, Trainer
from tests.end_to_end.process.waiting import until


@pytest.mark.release
def test_long_sum_survives_and_ends_on_cancellation_revocation_and_sigterm(tmp_path):
    trainer = Trainer(tmp_path, "ask")
    (tmp_path / "t.csv").write_text("x\n1\n2\n")
    config = replace(trainer.config, data={"t": Data("table", tmp_path / "t.csv")})
    next(tmp_path.rglob("node.toml")).write_text(template.render(config))
    name, options = "slow_sum:analysis", {"control_file": str(trainer.control_file)}
    task = TaskSettings(name, "t", code_digest(name, config.studies.code), options=options, kind="analysis")
    study, node = Study("slow", task=task, privacy=Privacy(exchange="sum")), trainer.node

    def assign():
        return node.assign(WorkOrder("analyze", 1, node.models.put(Transcript(study.digest).encode()), study))

    def begin_long_sum():
        trainer.control_file.write_text("wait")
        assignment = assign()
        until(lambda: trainer.control_file.read_text() == "waiting", "the sum has begun")
        return assignment

    with trainer.running():
        with pytest.raises(OperatorError, match="not approved"):
            node.wait_for_result(assign())
        trainer.approvals.add(study, "test")

        assignment = begin_long_sum()
        children = trainer.children()
        time.sleep(HANG_TIMEOUT_S + 1)  # there is no condition to wait for: nothing must happen
        assert trainer.children() == children
        trainer.control_file.write_text("")
        content = node.updates.weights.require(node.wait_for_result(assignment).digest, "the contribution")
        question = Contribution.decode(content).question
        assert (question.integers, question.floats, question.error) == (2, 0, "")  # the comparison with earlier studies

        assignment, children = begin_long_sum(), trainer.children()
        node.cancel(assignment, "stop")
        until(lambda: trainer.children() not in ([], children), "another task process runs")

        assignment = begin_long_sum()
        trainer.approvals.remove(study)
        with pytest.raises(OperatorError, match="not approved"):
            node.wait_for_result(assignment)

        trainer.approvals.add(study, "test")
        begin_long_sum()
        trainer.process.send_signal(signal.SIGTERM)
        assert trainer.process.wait(10) == 0
