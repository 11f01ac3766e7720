"""The trainer checks the approval of a dry run itself, and reports why one has failed."""

import os
from unittest import mock

import pytest

from appliance.consent.approvals import Approvals
from appliance.protocol.study import Study
from appliance.site.dry_runs import DryRunOrder
from appliance.trainer.process import dry_run_process
from appliance.trainer.process.dry_run_process import DryRunProcess
from appliance.trainer.process.task_process import ProcessSetup


def test_order_of_the_node_starts_nothing_before_the_approval(tmp_path, monkeypatch):
    order = DryRunOrder(id="1", study=Study("theirs"))
    approvals = Approvals(tmp_path, "ask")
    setup = ProcessSetup(approvals, create_session=pytest.fail, socket=tmp_path / "none", directory=tmp_path)
    process = DryRunProcess(setup, check=pytest.fail)
    started = []
    monkeypatch.setattr(process, "_fetch_orders", lambda: [order])
    monkeypatch.setattr(process, "_start", lambda order, _: started.append(order))

    process.poll(0.0, stopping=False)
    assert started == []

    approvals.add(order.study, "operator")
    process.poll(1.0, stopping=False)
    assert started == [order]


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_failed_allocation_is_reported_as_lack_of_memory_and_not_as_a_kill(tmp_path, monkeypatch):
    order = DryRunOrder(id="1", study=Study("theirs"))
    setup = ProcessSetup(Approvals(tmp_path, "all"), pytest.fail, socket=tmp_path / "none", directory=tmp_path)
    process = DryRunProcess(setup, check=mock.Mock(side_effect=MemoryError))
    results = []
    monkeypatch.setattr(process, "_fetch_orders", lambda: [order])
    monkeypatch.setattr(process, "_report", lambda _, result, *__: results.append(result))
    # The clean-up would kill all other children of the test's process.
    monkeypatch.setattr(dry_run_process, "fork_child", os.fork)
    monkeypatch.setattr(dry_run_process, "clean_up_child", mock.Mock())

    process.poll(0.0, stopping=False)
    os.waitid(os.P_PID, process._child.pid, os.WEXITED | os.WNOWAIT)
    process.poll(1.0, stopping=True)
    assert "memory" in results[-1].reason
    assert "kill" not in results[-1].reason
