"""``federate`` with a script that resumes itself, counts steps, keeps layers at the site, or has no validation set."""

import contextlib
import shutil

import numpy as np
import pytest
import torch
from torch import nn

from appliance.aggregation.script_metadata import SCRIPT_EPOCHS_KEY, ScriptMetadata, digest_value
from appliance.aggregation.serialization import read_metadata, with_metadata
from appliance.common.errors import OperatorError
from appliance.site.mapped_file import DEFAULT_CHECKPOINTS
from appliance.site.program_model import ProgramModel
from appliance.site.pytorch.batch_stream import BatchStream
from appliance.site.pytorch.kept_state import KeptObjects
from appliance.site.work import Work
from p2pfl_node import federate
from tests.unit.site.one_site_study import OneSiteStudy, stepping

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("script_directory")]


def join(study, model, **arguments):
    return contextlib.closing(federate(model, train_samples=20, **arguments, **study.arguments))


def run_until(study, fatal, **arguments):
    """Return the numbers that the loop yields before ``fatal``."""
    numbers = []
    model = nn.Linear(2, 1)
    with join(study, model, **arguments) as loop:
        for number in stepping(model, loop):
            if number == fatal:
                break
            numbers.append(number)
    return numbers


@pytest.mark.parametrize("resumed", [range(5, 8), range(5, 11), range(8, 8)], ids=["to the end", "as many", "empty"])
def test_resumed_range_yields_the_epochs_of_the_first_start(tmp_path, notices, resumed):
    with OneSiteStudy(tmp_path, [1, 2, 3], epochs=2).running() as study:
        assert run_until(study, 5, epochs=range(2, 8)) == [2, 3, 4]
        assert run_until(study, None, epochs=resumed) == [4, 5, 6, 7]

    assert notices == {"nothing-kept"}


@pytest.mark.parametrize("resumed", [range(1, 4), range(3, 4)])
def test_range_that_is_resumed_in_a_study_of_0_7_continues(tmp_path, monkeypatch, resumed):
    monkeypatch.setattr(ScriptMetadata, "encode", lambda script: {SCRIPT_EPOCHS_KEY: str(script.epochs)})
    with OneSiteStudy(tmp_path, [1, 2, 3]).running() as study:
        run_until(study, 3, epochs=range(1, 4))
        assert run_until(study, None, epochs=resumed) == [3]


def test_site_without_the_starting_sites_checkpoint_gets_its_epochs_and_a_notice(tmp_path, notices):
    with OneSiteStudy(tmp_path, [1, 2]).running() as study:
        run_until(study, 3, epochs=range(3, 5))
        shutil.rmtree(DEFAULT_CHECKPOINTS)
        assert run_until(study, None, epochs=5) == [3, 4]

    assert notices == {"first-epoch"}


def test_steps_are_divided_by_the_rounds_whatever_a_restart_passes(tmp_path, capsys):
    with OneSiteStudy(tmp_path, [1, 2, 3]).running() as study:
        assert run_until(study, 5, steps=10) == [0, 1, 2, 3, 4]
        assert run_until(study, None, steps=range(5, 10)) == [3, 4, 5, 6, 7, 8, 9]

    assert capsys.readouterr().err.count("10 steps in 3 rounds") == 2


def test_steps_alone_are_all_yielded_with_twenty_evaluations():
    losses = []

    def evaluate():
        losses.append(1.0)
        return {"loss": 1.0}

    assert list(federate(nn.Linear(1, 1), evaluate, train_samples=1, val_samples=1, steps=50)) == list(range(50))
    assert len(losses) == 20


def test_fewer_steps_than_rounds_are_rejected_before_the_study_starts(tmp_path):
    study = OneSiteStudy(tmp_path, [1, 2, 3])
    with pytest.raises(OperatorError, match="rounds"), study.running():
        run_until(study, None, steps=2)

    assert not study.models


class Script:
    """Has a local layer and buffer, a head outside the model, and gradients that accumulate across rounds."""

    def __init__(self, seed):
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Linear(4, 4), torch.compile(nn.BatchNorm1d(4), backend="eager"), nn.Linear(4, 2))
        self.model.register_buffer("scale", torch.rand(1))
        self.head = nn.Linear(2, 1)
        self.optimizer = torch.optim.SGD([*self.model.parameters(), *self.head.parameters()], lr=0.1, momentum=0.9)

    def train(self, step):
        with torch.compiler.set_stance("force_eager"):
            self.head(self.model(torch.randn(8, 4)) * self.model.scale).square().mean().backward()
        if step % 3 == 2:
            self.optimizer.step()
            self.optimizer.zero_grad()

    def outcome(self):
        return self.model.state_dict(), self.head.state_dict()


@pytest.mark.parametrize("rounds", [[1, 2, 3], [1, 1, 2, 2, 3]], ids=["once", "repeated"])
def test_local_tensors_outside_parameters_and_gradients_survive_restarts_and_are_not_sent(tmp_path, notices, rounds):
    plain = Script(seed=0)
    for step in range(12):
        plain.train(step)

    with OneSiteStudy(tmp_path, rounds).running() as study:
        for seed, fatal_step in enumerate((1, 6, 11, None)):
            script = Script(seed)
            local = [nn.BatchNorm1d, "2.bias", "sca*"]
            with join(study, script.model, steps=12, keep=[script.optimizer], local=local) as loop:
                for step in loop:
                    if step == fatal_step:
                        break
                    script.train(step)

    torch.testing.assert_close(script.outcome(), plain.outcome(), rtol=0, atol=0)
    assert study.final.keys() == {"0.weight", "0.bias", "2.weight"}
    assert not any(b"running_mean" in model for model in study.models.values())
    assert ScriptMetadata.decode(read_metadata(study.models[0])).local == ("BatchNorm1d", "2.bias", "sca*")
    assert notices == {"unshared-parameters"}


def test_gradients_that_the_optimizer_has_applied_are_not_stored(tmp_path, script_directory):
    model = nn.Linear(500, 500)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with OneSiteStudy(tmp_path, [1, 2]).running() as study, join(study, model, epochs=2) as loop:
        for _ in loop:
            sizes = [path.stat().st_size for path in script_directory.rglob("round-*")]
            optimizer.zero_grad()
            model(torch.ones(500)).mean().backward()
            optimizer.step()

    assert 0 < max(sizes) < model.weight.nbytes / 10


@pytest.mark.parametrize("local", [["haed"], [nn.Conv2d], [nn.Linear(1, 1)], "*"])
def test_local_entry_that_matches_nothing_or_everything_is_an_error(local):
    with pytest.raises(OperatorError, match="local"):
        federate(nn.ModuleDict({"body": nn.Linear(1, 1), "head": nn.Linear(1, 1)}), train_samples=1, local=local)


def test_state_of_release_0_7_loads_without_the_named_objects():
    earlier = KeptObjects([{"rate": 0.5}])
    states = earlier.decode(memoryview(b"".join(earlier.encode())))
    del states[-1]["named"]
    rates, schedule = {"rate": 1.0}, {"start": 3}

    KeptObjects([rates], {"schedule": schedule}).load(states)

    assert (rates, schedule) == ({"rate": 0.5}, {"start": 3})


def test_other_value_in_same_stops_the_site_and_names_the_key_before_any_shape():
    def program(classes):
        same = {"size": digest_value("size", 3), "classes": digest_value("classes", classes)}
        return ProgramModel(nn.Linear(2, len(classes)).state_dict(), metadata=ScriptMetadata(same=same).encode())

    model = program(["ill", "normal"]).initial_model(b"")
    study = {"aggregation": {"strategy": "mean"}}
    program(np.array(["ill", "normal"])).check(model, study)
    for classes in (["Normal", "ill"], ["normal", "ill"], ["ill"]):
        with pytest.raises(OperatorError, match="classes in same") as raised:
            program(classes).check(model, study)
        assert "size" not in str(raised.value)

    program(["other", "names"]).check(b"".join(with_metadata(model, {})), study)


def test_equal_values_have_one_digest():
    assert digest_value("", {"a": (1, 2), 3: {"x", "y"}}) == digest_value(
        "", {3: {"y", "x"}, "a": torch.tensor([1.0, 2])}
    )
    assert digest_value("", {"a": 0, "b": 1}) != digest_value("", {"a": 1, "b": 0})
    with pytest.raises(OperatorError, match="same"):
        federate(nn.Linear(1, 1), train_samples=1, same={"model": object()})


@pytest.mark.parametrize(("labels", "expected"), [({"b": 1, "a": "0"}, set()), ({"a": 1, "b": 0}, {"labels"})])
def test_other_label2id_gets_a_notice(tmp_path, notices, labels, expected):
    with OneSiteStudy(tmp_path, [1]).running() as study:
        for label2id, fatal_epoch in (({"a": 0, "b": 1}, 0), (labels, None)):
            model = nn.Sequential(nn.Linear(2, 2))
            model[0].config = type("Config", (), {"label2id": label2id})
            with join(study, model) as loop:
                next((epoch for epoch in stepping(model, loop) if epoch == fatal_epoch), None)

    assert notices == expected


def test_script_without_evaluate_submits_no_metrics(tmp_path, monkeypatch, notices):
    submitted = []
    submit = Work.submit

    def record(work, weights, **arguments):
        submitted.append(arguments["metrics"])
        return submit(work, weights, **arguments)

    monkeypatch.setattr(Work, "submit", record)
    with OneSiteStudy(tmp_path, [1, 2]).running() as study:
        assert run_until(study, None, epochs=2) == [0, 1]

    assert submitted == [{}] * 4
    assert not notices


def test_evaluate_needs_val_samples():
    with pytest.raises(OperatorError, match="val_samples"):
        federate(nn.Linear(1, 1), lambda: {"loss": 1.0}, train_samples=1)


@pytest.mark.parametrize("fatal_epochs", [(None,), (0, 1, 2, None)], ids=["uninterrupted", "restarted"])
def test_evaluate_changes_kept_objects_once_for_each_global_model(tmp_path, fatal_epochs):
    with OneSiteStudy(tmp_path, [1, 2, 2, 3]).running() as study:
        for fatal_epoch in fatal_epochs:
            state = {"evaluations": 0}

            def evaluate(state=state):
                state["evaluations"] += 1
                return {"loss": 1.0}

            run_until(study, fatal_epoch, evaluate=evaluate, val_samples=20, keep=[state], epochs=3)

    assert state["evaluations"] == 4


def test_initial_model_with_other_local_entries_is_rejected_with_that_cause():
    state = nn.Linear(2, 2).state_dict()
    earlier = ProgramModel(state, metadata=ScriptMetadata().encode()).initial_model(b"")
    later = ProgramModel({"weight": state["weight"]}, metadata=ScriptMetadata(local=("bias",)).encode())
    with pytest.raises(OperatorError, match=r"local=\[\]"):
        later.initial_model(earlier)


def test_local_tensors_of_a_study_with_an_initial_model_get_a_notice(tmp_path, notices):
    with OneSiteStudy(tmp_path, [1], initial="study:earlier").running() as study:
        run_until(study, None, local="bias")

    assert notices == {"initial-local"}


def test_stream_ends_each_pass_at_its_limit():
    stream = BatchStream(range(5), [], limit=2)
    assert [stream.next_batch() for _ in range(5)] == [0, 1, 0, 1, 0]
    assert stream.passes == 2
