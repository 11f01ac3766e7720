"""``federate(personal_epochs=...)`` against the node's side of the site API."""

import pytest
import safetensors.torch
import torch
from msgspec.structs import replace
from torch import nn

from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.aggregation.serialization import read_metadata
from appliance.common.errors import OperatorError
from appliance.site.own_model import OWN_MODEL_VARIABLE
from appliance.site.work_orders import FinalModel
from p2pfl_node import federate
from tests.unit.site.one_site_study import OneSiteStudy


class KilledError(Exception):
    pass


class Script:
    """Its result depends on the optimizer's state, the scheduler, the random generator and a local layer."""

    def __init__(self):
        torch.manual_seed(0)
        self.features = torch.randn(40, 3)
        self.model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 1))
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.05)
        self.scheduler = torch.optim.lr_scheduler.OneCycleLR(self.optimizer, 0.05, total_steps=5)
        self.epochs = []

    def loss(self):
        return (self.model(self.features) - self.features[:, :1]).square().mean()

    def run(self, on_epoch=lambda _: None, **arguments):
        arguments = {"epochs": 5, "personal_epochs": 2, "local": ["3"], **arguments}
        keep = [self.optimizer, self.scheduler]
        for epoch in federate(self.model, self.evaluate, train_samples=40, val_samples=40, keep=keep, **arguments):
            self.optimizer.zero_grad()
            self.loss().backward()
            self.optimizer.step()
            self.scheduler.step()
            self.epochs.append(epoch)
            on_epoch(epoch)
        return self

    def evaluate(self):
        return {"val_loss": self.loss()}


@pytest.fixture(autouse=True)
def checkpoints(tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFL_CHECKPOINTS", str(tmp_path / "kept"))
    return tmp_path / "kept"


def kill_in(number):
    def on_epoch(epoch):
        if epoch == number:
            raise KilledError

    return on_epoch


def assert_same_model(script, other):
    torch.testing.assert_close(script.model.state_dict(), other.model.state_dict(), rtol=0, atol=0)


def test_the_last_epochs_follow_the_study_and_only_the_node_learns_their_metrics(tmp_path, checkpoints):
    with OneSiteStudy(tmp_path, [1, 2, 3]).running() as study:
        script = Script().run(**study.arguments)

    assert script.epochs == [0, 1, 2, 3, 4]
    assert ScriptMetadata.decode(read_metadata(study.models[0])).shared_epochs == 3
    assert not study.final["0.weight"].equal(script.model[0].weight)
    assert_same_model(script, Script().run())  # one site's rounds are the script's own epochs
    assert not checkpoints.exists()

    gain = study.node.evaluations.get("s").gain
    script.model.eval()
    assert gain.own.loss == pytest.approx(script.loss().item())
    assert gain.own.loss < gain.together.loss
    assert not gain.why


@pytest.mark.parametrize("name", ["accuracy", "val_acc"])
def test_both_models_have_the_accuracy_of_the_scores_as_the_rounds_do(tmp_path, name):
    targets = torch.arange(40) % 2
    script = Script()
    script.evaluate = lambda: {"logits": torch.eye(2)[targets], "targets": targets, name: 0.25, "auroc": 0.5}
    with OneSiteStudy(tmp_path, [1, 2, 3], order={"classes": 2}).running() as study:
        script.run(**study.arguments)

    gain = study.node.evaluations.get("s").gain
    for metrics in (gain.together, gain.own):
        assert (metrics.accuracy, metrics.auroc) == (1, 1)
        assert metrics.own == {"script accuracy": 0.25, "script auroc": 0.5}


def test_statistics_that_evaluate_writes_reach_neither_the_study_nor_the_own_model(tmp_path):
    script = Script()

    def evaluate():
        script.model[1].running_mean += 1
        return {"val_loss": script.loss()}

    script.evaluate = evaluate
    with OneSiteStudy(tmp_path, [1, 2, 3]).running() as study:
        script.run(**study.arguments)
    assert_same_model(script, Script().run())


def test_alone_the_argument_changes_nothing():
    assert_same_model(Script().run(personal_epochs=9), Script().run(personal_epochs=0))


@pytest.mark.parametrize("killed_epoch", [3, 4])
def test_a_restart_repeats_only_the_unfinished_epoch(tmp_path, killed_epoch):
    with OneSiteStudy(tmp_path, [1, 2, 3]).running() as study:
        with pytest.raises(KilledError):
            Script().run(kill_in(killed_epoch), **study.arguments)
        script = Script().run(**study.arguments)

    assert script.epochs == list(range(killed_epoch, 5))
    assert_same_model(script, Script().run())


@pytest.mark.parametrize(
    ("rounds", "epochs"), [([1], [0, 3, 4]), ([1, 2, 3, 4], [0, 1, 2, 3, 4]), ([1, 2, 3, 4, 5], [0, 1, 2, 3, 4])]
)
def test_other_rounds_never_exceed_the_schedule_and_are_named(tmp_path, caplog, rounds, epochs):
    with OneSiteStudy(tmp_path, rounds).running() as study:
        script = Script().run(**study.arguments)

    assert script.epochs == epochs
    assert "let the study train 3" in caplog.text
    if len(rounds) < 5:
        assert str(len(rounds)) in study.node.evaluations.get("s").gain.why


def test_a_site_that_missed_the_end_begins_with_the_final_model(tmp_path):
    with OneSiteStudy(tmp_path, [1, 2, 3]).running() as study:
        with pytest.raises(KilledError):
            Script().run(kill_in(3), **study.arguments)
        digest = study.node.models.put(study.models[1])
        queue = study.node.queue
        queue.info = replace(queue.info, final_models={"s": FinalModel(digest, started_at=1.5, trained_rounds=3)})
        script = Script().run(**study.arguments)

    assert study.node.evaluations.get("s").gain.model == digest
    assert not script.model[0].weight.equal(Script().run().model[0].weight)


@pytest.mark.parametrize(("change", "cause"), [({"refused": ("s",)}, "refused"), ({"studies": {}}, "deleted")])
def test_a_refusal_or_a_deletion_ends_them(tmp_path, change, cause):
    def on_epoch(epoch):
        if epoch == 3:
            study.node.queue.info = replace(study.node.queue.info, **change)

    script = Script()
    with OneSiteStudy(tmp_path, [1, 2, 3]).running() as study, pytest.raises(OperatorError, match=cause):
        script.run(on_epoch, **study.arguments)
    assert script.epochs == [0, 1, 2, 3]


@pytest.mark.parametrize("personal_epochs", [0, 2])
def test_the_trainer_gets_the_whole_model(tmp_path, monkeypatch, personal_epochs):
    monkeypatch.setenv(OWN_MODEL_VARIABLE, str(tmp_path / "own"))
    with OneSiteStudy(tmp_path, [1, 2, 3]).running() as study:
        script = Script().run(personal_epochs=personal_epochs, **study.arguments)

    loaded = Script()
    loaded.model.load_state_dict(safetensors.torch.load_file(tmp_path / "own"))
    assert_same_model(script, loaded)


@pytest.mark.parametrize(
    "arguments", [{"personal_epochs": -1}, {"personal_epochs": 0.2}, {"epochs": None}, {"epochs": None, "steps": 9}]
)
def test_invalid_arguments_are_refused_by_name(arguments):
    with pytest.raises(OperatorError, match="personal_epochs"):
        Script().run(**arguments)
