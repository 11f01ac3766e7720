"""A script that yields to another study declares that it may, and still reaches the end of its loop."""

import pytest
import torch

from appliance.site.client import Site
from appliance.site.work_orders import IdlePolicy
from appliance.site.yielding import RESTARTABLE_VARIABLE
from appliance.trainer.process.unfinished_work import CheckpointPruner
from appliance.trainer.programs.yielded_scripts import YieldedScripts
from p2pfl_node import federate
from tests.unit.site.one_site_study import OneSiteStudy, stepping

pytestmark = pytest.mark.slow


def run_script(arguments):
    """Return the script's state after its loop."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    losses = {"seen": []}

    def evaluate():
        losses["seen"].append(model(torch.ones(2)).item())
        return {"loss": 1.0}

    loop = federate(
        model, evaluate, train_samples=20, val_samples=20, keep=[optimizer, losses], local=["1"], **arguments
    )
    for _ in loop:
        optimizer.zero_grad()
        model(torch.randn(2)).square().backward()
        optimizer.step()
    return {name: tensor.tolist() for name, tensor in model.state_dict().items()}, losses


def test_script_whose_study_has_finished_since_it_yielded_ends_as_alone(tmp_path, monkeypatch):
    with OneSiteStudy(tmp_path, [1, 2]).running_with_final_yield(monkeypatch) as study:
        alone = run_script(study.arguments)

    yielded = YieldedScripts(tmp_path)
    with study.finished(), Site(study.node.socket) as site:
        CheckpointPruner(tmp_path, grace_s=0).prune(site, IdlePolicy(studies={"s": study.study.digest}), now=0)
        assert yielded.studies() == [study.study]
        assert run_script(study.arguments) == alone
    assert yielded.studies() == []


@pytest.mark.parametrize("keeps_state", [True, False])
def test_only_a_script_that_keeps_its_state_is_restartable(tmp_path, monkeypatch, keeps_state):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(RESTARTABLE_VARIABLE, str(tmp_path / "restartable"))
    model = torch.nn.Linear(1, 1)
    keep = [{}] if keeps_state else []
    study = OneSiteStudy(tmp_path, [1])

    with study.running():
        first = study.assignment
        loop = federate(model, lambda: {"loss": 1.0}, train_samples=20, val_samples=20, keep=keep, **study.arguments)
        list(stepping(model, loop))
    assert first.is_restartable == keeps_state
    assert (tmp_path / "restartable").exists() == keeps_state
