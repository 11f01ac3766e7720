"""The trainer checks the approval of a dry run itself."""

import pytest

from appliance.consent.approvals import Approvals
from appliance.protocol.study import Study
from appliance.site.dry_runs import DryRunOrder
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
