"""A script asks the trainer to check its data only where a restart is safe."""

import pytest
import torch

from appliance.site.pytorch import federated_loop
from p2pfl_node import federate
from tests.unit.site.one_site_study import OneSiteStudy, stepping

pytestmark = pytest.mark.slow


def record_events(folder, monkeypatch, rounds, *, keeps_state):
    """Return the checks and the epochs, from the first epoch on."""
    events = []
    monkeypatch.setattr(federated_loop, "await_data_check", lambda: events.append("check"))
    monkeypatch.chdir(folder)
    model = torch.nn.Linear(1, 1)
    keep = [torch.optim.SGD(model.parameters(), lr=0.1)] if keeps_state else []

    with OneSiteStudy(folder, rounds).running() as study:
        loop = federate(model, lambda: {"loss": 1.0}, train_samples=20, val_samples=20, keep=keep, **study.arguments)
        for epoch in stepping(model, loop):
            events.append(epoch)
    return events[events.index(0) :]


def test_check_precedes_each_work_except_a_repeated_round(tmp_path, monkeypatch):
    events = record_events(tmp_path, monkeypatch, [1, 2, 2, 3], keeps_state=True)
    assert events == [0, "check", 1, 1, "check", 2, "check"]


def test_script_that_keeps_nothing_asks_for_no_check(tmp_path, monkeypatch):
    assert record_events(tmp_path, monkeypatch, [1, 2], keeps_state=False) == [0, 1]
