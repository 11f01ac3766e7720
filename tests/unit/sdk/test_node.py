"""``p2pfl_node.Node``: what programs do with studies and models, on a node that is what a test says."""

import asyncio
import logging
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import msgspec
import numpy as np
import pytest
import safetensors.numpy

from appliance.common.errors import NodeGoneError, OperatorError
from appliance.common.ids import compute_digest
from appliance.common.model_metadata import Metrics
from appliance.common.settings import StudiesSettings, Training
from appliance.common.study import Study
from appliance.config import template
from appliance.config.cluster_init import ClusterPlan, create_cluster
from appliance.config.config import load
from appliance.config.study_file import render_study
from appliance.operator.views import EvaluationView
from appliance.protocol.requests import SetApproval, SetStudyState
from appliance.trainer.approvals import Approvals
from p2pfl_node import Node
from tests.ports import free_ports
from tests.unit.operator.entries import LOANS, details, entry
from tests.unit.operator.fake import FakeNode, served

T = TypeVar("T")
LOGGER = "appliance.sdk.node"
WEIGHTS = {"layer.weight": np.arange(6, dtype=np.float32).reshape(2, 3)}
MODEL = safetensors.numpy.save({**WEIGHTS, "aggregation.first/layer.weight": np.zeros((2, 3), np.float32)})


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """The configuration of a node whose operator decides about each study."""
    [file] = create_cluster(tmp_path / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
    file.write_text(template.render(msgspec.structs.replace(load(file), studies=StudiesSettings())))
    return file


@pytest.fixture
def fake() -> FakeNode:
    """A node that trains one study, of loans, and has two models of it, the first one judged."""
    node = FakeNode()
    node.details = [details()]
    node.entries = [entry(0, 0.5, study="loans"), entry(1, study="loans", digest=compute_digest(MODEL))]
    node.bytes = {compute_digest(MODEL): MODEL}
    return node


async def _do(file: Path, fake: FakeNode, deed: Callable[[Node], T]) -> T:
    async with served(fake, file.parent / "state"):
        return await asyncio.to_thread(lambda: deed(Node(file)))


def _stands(fake: FakeNode, **changes: Any) -> None:
    """Change how the study of loans stands."""
    [found] = fake.details
    fake.details = [msgspec.structs.replace(found, view=msgspec.structs.replace(found.view, **changes))]


# --- start, decide, steer ---------------------------------------------------------------------------------------------


async def test_a_study_is_started_from_a_file_or_from_a_dictionary(file: Path, fake: FakeNode, tmp_path: Path) -> None:
    (tmp_path / "first.safetensors").write_bytes(MODEL)
    study = msgspec.structs.replace(LOANS, name="loans2", initial="first.safetensors")
    (tmp_path / "loans2.toml").write_text(render_study(study))
    assert await _do(file, fake, lambda node: node.start(tmp_path / "loans2.toml")) == "loans2"
    assert fake.started == [(study, compute_digest(MODEL))]
    Approvals(file.parent, "ask").require(study)

    # NumPy's numbers are what a loop over settings has.
    content = {"name": "slow", "training": {"learning_rate": np.float64(0.25), "epochs": np.int64(2)}}
    assert await _do(file, fake, lambda node: node.start(content)) == "slow"
    slow = Study("slow", training=Training(learning_rate=0.25, epochs=2))
    assert fake.started[1:] == [(slow, None)]
    Approvals(file.parent, "ask").require(slow)


async def test_a_study_begins_with_the_settings_of_another(file: Path, fake: FakeNode) -> None:
    def start(node: Node) -> None:
        node.start({**node.settings("loans"), "name": "again"})

    await _do(file, fake, start)
    assert fake.started == [(msgspec.structs.replace(LOANS, name="again"), None)]


@pytest.mark.parametrize(
    ("content", "sentence"),
    [
        ({"name": "a", "training": {"epoch": 1}}, "the study: training.epoch"),
        ({"name": "a", "training": {"epochs": 0}}, "the study: training.epochs"),
        ({"name": "a", "rounds": {"watch": "rmse"}}, "the study: rounds.watch: rmse is not one of"),
        ({"name": "a", "task": {"name": "tabular"}}, "the study: task.options: is missing"),
        ({"name": "a", "task": {"options": {"a": object()}}}, "object is no text, number, true, false, list or table"),
        ({"name": "a", "initial": "none.safetensors"}, "initial: none.safetensors can't be read"),
    ],
)
async def test_what_is_no_study_is_one_sentence(
    file: Path, fake: FakeNode, content: dict[str, Any], sentence: str
) -> None:
    with pytest.raises(OperatorError) as refused:
        await _do(file, fake, lambda node: node.start(content))
    assert sentence in str(refused.value)
    assert "\n" not in str(refused.value)
    assert fake.started == []


async def test_to_decide_and_to_steer(file: Path, fake: FakeNode) -> None:
    def decide(node: Node) -> None:
        [loans] = node.studies()
        node.approve("loans", loans["digest"])
        Approvals(file.parent, "ask").require(LOANS)
        with pytest.raises(OperatorError, match=r"look at it again"):
            node.approve("loans", "sha256:0123")
        node.refuse("loans")
        node.pause("loans")
        node.resume("loans")
        node.stop("loans")

    await _do(file, fake, decide)
    decided = [SetApproval("loans", LOANS.digest, approves=approves) for approves in (True, False)]
    assert fake.asked == [
        *decided,
        SetStudyState("loans", "pause"),
        SetStudyState("loans", "resume"),
        SetStudyState("loans", "stop"),
    ]
    with pytest.raises(OperatorError, match=r"has not approved"):
        Approvals(file.parent, "ask").require(LOANS)


# --- tables -----------------------------------------------------------------------------------------------------------


async def test_tables_have_a_column_for_each_thing_and_plain_values(file: Path, fake: FakeNode) -> None:
    metrics = Metrics(0.0, 0.25, 80, own={"version": 7.0})
    absent = {"node1": "its disk is full", "node2": "it is down"}
    fake.entries[0] = entry(0, study="loans", metrics=metrics, absent=absent, committed_at=1.8e9)
    models = await _do(file, fake, lambda node: node.models("loans"))
    first, second = models
    assert (first["version"], first["loss"], first["held_out"], first["own.version"]) == (0, 0.25, 80, 7.0)
    assert first["accuracy"] is None, "no answer can be right where there are no classes"
    assert first["absent"] == "node1: its disk is full; node2: it is down"
    assert first["committed_at"] == datetime(2027, 1, 15, 8, tzinfo=UTC)
    assert (second["loss"], second["held_out"]) == (None, None)

    studies = await _do(file, fake, lambda node: node.studies())
    assert (studies[0]["newest"], studies[0]["best"], studies[0]["auroc"]) == (12, None, None)
    _stands(fake, best=EvaluationView(11, Metrics(0.9, 0.3, 800, auroc=0.95)))
    [study] = await _do(file, fake, lambda node: node.studies())
    assert (study["study"], study["best"], study["auroc"], study["held_out"]) == ("loans", 11, 0.95, 800)
    assert study["text"] == "trains: round 13; not approved by node2"
    for row in (*models, study):
        assert {type(value) for value in row.values()} <= {int, float, str, bool, datetime, type(None)}


# --- watching ---------------------------------------------------------------------------------------------------------


async def test_each_model_is_seen_once_it_is_judged_until_the_study_is_over(
    file: Path, fake: FakeNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Whatever comes between two looks: here one step each."""

    def wait() -> None:
        _stands(fake, state="waiting", text="waits for its turn")

    def go_on() -> None:
        _stands(fake, state="training", text="trains: round 14")
        fake.entries[1:] = [entry(1, 0.6, study="loans"), entry(2, study="loans"), entry(3, study="loans")]

    def end() -> None:
        _stands(fake, state="finished", text="finished: it has trained 3 rounds")

    steps = [wait, wait, go_on, end]
    monkeypatch.setattr("appliance.sdk.node.time", SimpleNamespace(sleep=lambda _: steps.pop(0)()))
    seen = await _do(file, fake, lambda node: [(row["version"], row["accuracy"]) for row in node.watch("loans")])
    assert seen == [(0, 0.5), (1, 0.6), (2, None), (3, None)]
    assert [record.getMessage() for record in caplog.records if record.name == LOGGER] == ["loans waits for its turn"]
    assert steps == []


async def test_a_fresh_network_that_nobody_judges_is_not_seen(file: Path, fake: FakeNode) -> None:
    """With ``exchange = "sum"`` the first round only tells how many rows there are."""
    _stands(fake, state="finished")
    fake.entries[:] = [entry(0, study="loans"), entry(1, 0.6, study="loans"), entry(2, study="loans")]
    assert await _do(file, fake, lambda node: [row["version"] for row in node.watch("loans")]) == [1, 2]


async def test_a_node_may_restart_while_it_is_watched(
    file: Path, fake: FakeNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    state, away = file.parent / "state", file.parent / "away"

    def stop() -> None:
        state.rename(away)

    def begin() -> None:
        away.rename(state)
        _stands(fake, state="finished")

    steps = [stop, lambda: None, begin]
    monkeypatch.setattr("appliance.sdk.node.time", SimpleNamespace(sleep=lambda _: steps.pop(0)()))
    assert await _do(file, fake, lambda node: [row["version"] for row in node.watch("loans")]) == [0, 1]
    said = [record for record in caplog.records if record.name == LOGGER]
    assert [(record.levelno, "does not answer" in record.getMessage()) for record in said] == [(logging.WARNING, True)]


# --- weights ----------------------------------------------------------------------------------------------------------


async def test_weights_are_those_of_the_best_model_or_of_a_version(file: Path, fake: FakeNode) -> None:
    _stands(fake, best=EvaluationView(1, Metrics(0.9, 0.3, 800)))
    for version in (None, 1):
        found = await _do(file, fake, lambda node, version=version: node.weights("loans", version))  # type: ignore[misc]
        assert {name: np.asarray(tensor).tolist() for name, tensor in found.items()} == {
            name: tensor.tolist() for name, tensor in WEIGHTS.items()
        }
    fake.bytes[compute_digest(MODEL)] = MODEL[:-1] + b"x"
    with pytest.raises(OperatorError, match=r"what the node gave is not the model of version 1"):
        await _do(file, fake, lambda node: node.weights("loans"))


async def test_a_study_without_a_model_has_no_weights(file: Path, fake: FakeNode) -> None:
    _stands(fake, model=None, best=None, text="waits for approvals: it has 1 of 2")
    with pytest.raises(OperatorError, match=r"loans has no model yet: it waits for approvals"):
        await _do(file, fake, lambda node: node.weights("loans"))


# --- what can go wrong ------------------------------------------------------------------------------------------------


def _uses(node: Node) -> list[Callable[[], object]]:
    return [
        lambda: node.models("cats"),
        lambda: node.settings("cats"),
        lambda: node.approve("cats"),
        lambda: node.refuse("cats"),
        lambda: next(node.watch("cats")),
        lambda: node.weights("cats"),
        lambda: node.weights("cats", 1),
    ]


async def test_a_study_that_is_not_there(file: Path, fake: FakeNode) -> None:
    def use(node: Node) -> None:
        for each in _uses(node):
            with pytest.raises(OperatorError, match=r"^there is no study cats"):
                each()

    await _do(file, fake, use)


def test_a_node_that_does_not_run(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFL_CONFIG", str(file))
    for each in _uses(Node()):
        with pytest.raises(NodeGoneError, match=r"does not answer .* is it running"):
            each()
    monkeypatch.setenv("P2PFL_CONFIG", str(file.parent / "none.toml"))
    with pytest.raises(
        OperatorError, match=r"none\.toml: can't be read .* name the file with --config or P2PFL_CONFIG"
    ):
        Node()


def test_a_user_who_may_not_operate_the_node(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("appliance.http.unix.UnixConnection.connect", refuse)
    with pytest.raises(OperatorError, match=r"^you may not operate the node of .*: run it with sudo"):
        Node(file).studies()
