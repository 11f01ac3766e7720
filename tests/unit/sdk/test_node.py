"""The Python SDK, ``p2pfl_node.Node``, against a fake node."""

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
from appliance.config import template
from appliance.config.config import load
from appliance.consent.approvals import Approvals
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import SetApproval, SetStudyState
from appliance.protocol.settings import StudiesSettings, Training
from appliance.protocol.study import Study
from appliance.sdk.views.models import EvaluationView, SiteResultView
from appliance.study_setup.study_file import render_study
from p2pfl_node import Node
from tests.ports import free_ports
from tests.unit.node.api.entries import LOANS, details, entry
from tests.unit.node.api.fake import FakeNode, served
from tests.unit.node.api.summaries import summary_of

T = TypeVar("T")
LOGGER = "appliance.sdk.node"
WEIGHTS = {"layer.weight": np.arange(6, dtype=np.float32).reshape(2, 3)}
MODEL = safetensors.numpy.save({**WEIGHTS, "aggregation.first/layer.weight": np.zeros((2, 3), np.float32)})

pytestmark = pytest.mark.slow


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """The configuration file of a node whose operator must approve each study."""
    [file] = create_cluster(tmp_path / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))
    file.write_text(template.render(msgspec.structs.replace(load(file), studies=StudiesSettings())))
    return file


@pytest.fixture
def fake() -> FakeNode:
    """A node that trains the study ``loans`` and has two models, of which the first is evaluated."""
    node = FakeNode()
    node.details = [details()]
    node.entries = [entry(0, 0.5, study="loans"), entry(1, study="loans", digest=compute_digest(MODEL))]
    node.bytes = {compute_digest(MODEL): MODEL}
    return node


async def _with_node(file: Path, fake: FakeNode, action: Callable[[Node], T]) -> T:
    async with served(fake, file.parent / "state"):
        return await asyncio.to_thread(lambda: action(Node(file)))


def _update_view(fake: FakeNode, **changes: Any) -> None:
    """Change fields in the view of the study ``loans``."""
    [current] = fake.details
    fake.details = [msgspec.structs.replace(current, view=msgspec.structs.replace(current.view, **changes))]


# --- starting, approving and controlling studies ----------------------------------------------------------------------


async def test_start_accepts_file_or_dict(file: Path, fake: FakeNode, tmp_path: Path) -> None:
    (tmp_path / "first.safetensors").write_bytes(MODEL)
    study = msgspec.structs.replace(LOANS, name="loans2", initial="first.safetensors")
    (tmp_path / "loans2.toml").write_text(render_study(study))
    assert await _with_node(file, fake, lambda node: node.start(tmp_path / "loans2.toml")) == "loans2"
    assert fake.started == [(study, compute_digest(MODEL))]
    Approvals(file.parent, "ask").require(study)

    # A hyperparameter sweep typically passes NumPy scalars.
    content = {"name": "slow", "training": {"learning_rate": np.float64(0.25), "epochs": np.int64(2)}}
    assert await _with_node(file, fake, lambda node: node.start(content)) == "slow"
    slow = Study("slow", training=Training(learning_rate=0.25, epochs=2))
    assert fake.started[1:] == [(slow, None)]
    Approvals(file.parent, "ask").require(slow)


async def test_start_accepts_settings_of_existing_study(file: Path, fake: FakeNode) -> None:
    def start(node: Node) -> None:
        node.start({**node.settings("loans"), "name": "again"})

    await _with_node(file, fake, start)
    assert fake.started == [(msgspec.structs.replace(LOANS, name="again"), None)]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({"name": "a", "training": {"epoch": 1}}, "the study: training.epoch"),
        ({"name": "a", "training": {"epochs": 0}}, "the study: training.epochs"),
        ({"name": "a", "rounds": {"watch": "rmse"}}, "the study: rounds.watch: rmse is not one of"),
        ({"name": "a", "task": {"name": "tabular"}}, "the study: task.options: is missing"),
        ({"name": "a", "task": {"options": {"a": object()}}}, "object is not a string"),
        ({"name": "a", "initial": "none.safetensors"}, "initial: none.safetensors can't be read"),
    ],
)
async def test_start_rejects_invalid_study_with_one_line_error(
    file: Path, fake: FakeNode, content: dict[str, Any], message: str
) -> None:
    with pytest.raises(OperatorError) as raised:
        await _with_node(file, fake, lambda node: node.start(content))
    assert message in str(raised.value)
    assert "\n" not in str(raised.value)
    assert fake.started == []


async def test_rejection_by_the_node_keeps_its_fields(file: Path, fake: FakeNode, monkeypatch) -> None:
    error = OperatorError("a", kind="round-open", remedy="b", command=["c", "d e"])

    def refuse() -> None:
        raise error

    monkeypatch.setattr(fake, "_raise_if_refusing", refuse)
    with pytest.raises(OperatorError) as raised:
        await _with_node(file, fake, lambda node: node.pause("loans"))
    assert raised.value.fields == error.fields


async def test_approve_refuse_pause_resume_and_stop_send_requests(file: Path, fake: FakeNode) -> None:
    def decide(node: Node) -> None:
        [loans] = node.studies()
        node.approve("loans", loans["digest"])
        Approvals(file.parent, "ask").require(LOANS)
        with (
            pytest.raises(OperatorError, match=r"digest .*, not sha256:0123"),
            pytest.warns(UserWarning, match="unsafe"),
        ):
            node.approve("loans", "sha256:0123")
        node.refuse("loans")
        node.pause("loans")
        node.resume("loans")
        node.stop("loans")

    await _with_node(file, fake, decide)
    decided = [SetApproval("loans", LOANS.digest, approves=approves) for approves in (True, False)]
    assert fake.requests == [
        *decided,
        SetStudyState("loans", "pause"),
        SetStudyState("loans", "resume"),
        SetStudyState("loans", "stop"),
    ]
    with pytest.raises(OperatorError, match=r"has not approved"):
        Approvals(file.parent, "ask").require(LOANS)


# --- tables -----------------------------------------------------------------------------------------------------------


async def test_site_results_returns_one_row_per_site_and_version(file: Path, fake: FakeNode) -> None:
    sites = {
        "node0": SiteResultView(300, 0.75, Metrics(0.9, 0.3, 80), 1.0, limited=False),
        "node1": SiteResultView(100, 0.25, None, 64.0, limited=True),
    }
    fake.entries[0] = entry(0, 0.5, study="loans", sites=sites)
    rows = await _with_node(file, fake, lambda node: node.site_results("loans"))
    keys = ("version", "site", "samples", "accuracy", "held_out", "limited")
    assert [tuple(row[key] for key in keys) for row in rows] == [
        (0, "node0", 300, 0.9, 80, False),
        (0, "node1", 100, None, None, True),
    ]
    assert await _with_node(file, fake, lambda node: node.site_results("loans", 1)) == []


async def test_models_and_studies_return_flat_rows_of_plain_values(file: Path, fake: FakeNode) -> None:
    metrics = Metrics(0.0, 0.25, 80, own={"version": 7.0})
    absent = {"node1": "its disk is full", "node2": "it is down"}
    fake.entries[0] = entry(0, study="loans", metrics=metrics, absent=absent, committed_at=1.8e9)
    models = await _with_node(file, fake, lambda node: node.models("loans"))
    first, second = models
    assert (first["version"], first["loss"], first["held_out"], first["own.version"]) == (0, 0.25, 80, 7.0)
    assert first["accuracy"] is None, "accuracy is undefined without classes"
    assert first["absent"] == "node1: its disk is full; node2: it is down"
    assert first["committed_at"] == datetime(2027, 1, 15, 8, tzinfo=UTC)
    assert (second["loss"], second["held_out"]) == (None, None)

    studies = await _with_node(file, fake, lambda node: node.studies())
    assert (studies[0]["newest"], studies[0]["best"], studies[0]["auroc"]) == (12, None, None)
    _update_view(fake, best=EvaluationView(11, Metrics(0.9, 0.3, 800, auroc=0.95)))
    [study] = await _with_node(file, fake, lambda node: node.studies())
    assert (study["study"], study["best"], study["auroc"], study["held_out"]) == ("loans", 11, 0.95, 800)
    assert study["text"] == f"{fake.details[0].view.text}; not approved by node2"
    for row in (*models, study):
        assert {type(value) for value in row.values()} <= {int, float, str, bool, datetime, type(None)}


# --- watching ---------------------------------------------------------------------------------------------------------


async def test_watch_yields_each_model_once_until_study_ends(
    file: Path, fake: FakeNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The fake node advances one step between two polls."""

    def wait() -> None:
        _update_view(fake, state="waiting", text="is queued")

    def resume() -> None:
        _update_view(fake, state="training", text="is training: round 14")
        fake.entries[1:] = [entry(1, 0.6, study="loans"), entry(2, study="loans"), entry(3, study="loans")]

    def end() -> None:
        _update_view(fake, state="finished", text="finished: it has trained 3 rounds")

    steps = [wait, wait, resume, end]
    monkeypatch.setattr("appliance.sdk.node.time", SimpleNamespace(sleep=lambda _: steps.pop(0)()))
    seen = await _with_node(file, fake, lambda node: [(row["version"], row["accuracy"]) for row in node.watch("loans")])
    assert seen == [(0, 0.5), (1, 0.6), (2, None), (3, None)]
    assert [record.getMessage() for record in caplog.records if record.name == LOGGER] == ["loans is queued"]
    assert steps == []


async def test_watch_skips_initial_model_that_is_never_evaluated(file: Path, fake: FakeNode) -> None:
    """With ``exchange = "sum"``, the first round only collects sample counts."""
    _update_view(fake, state="finished")
    fake.entries[:] = [entry(0, study="loans"), entry(1, 0.6, study="loans"), entry(2, study="loans")]
    assert await _with_node(file, fake, lambda node: [row["version"] for row in node.watch("loans")]) == [1, 2]


async def test_watch_survives_node_restart(
    file: Path, fake: FakeNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    state, away = file.parent / "state", file.parent / "away"

    def stop() -> None:
        state.rename(away)

    def begin() -> None:
        away.rename(state)
        _update_view(fake, state="finished")

    steps = [stop, lambda: None, begin]
    monkeypatch.setattr("appliance.sdk.node.time", SimpleNamespace(sleep=lambda _: steps.pop(0)()))
    assert await _with_node(file, fake, lambda node: [row["version"] for row in node.watch("loans")]) == [0, 1]
    records = [record for record in caplog.records if record.name == LOGGER]
    assert [(record.levelno, "not respond" in record.getMessage()) for record in records] == [(logging.WARNING, True)]


# --- weights ----------------------------------------------------------------------------------------------------------


async def test_weights_returns_best_or_given_version_and_verifies_digest(file: Path, fake: FakeNode) -> None:
    _update_view(fake, best=EvaluationView(1, Metrics(0.9, 0.3, 800)))
    for version in (None, 1):
        weights = await _with_node(file, fake, lambda node, version=version: node.weights("loans", version))  # type: ignore[misc]
        assert {name: np.asarray(tensor).tolist() for name, tensor in weights.items()} == {
            name: tensor.tolist() for name, tensor in WEIGHTS.items()
        }
    fake.bytes[compute_digest(MODEL)] = MODEL[:-1] + b"x"
    with pytest.raises(OperatorError, match=r"does not match version 1"):
        await _with_node(file, fake, lambda node: node.weights("loans"))


async def test_weights_fails_for_study_without_model(file: Path, fake: FakeNode) -> None:
    _update_view(fake, model=None, best=None, text="is waiting for approvals: it has 1 of 2")
    with pytest.raises(OperatorError, match=r"loans .*no model.*waiting for approvals"):
        await _with_node(file, fake, lambda node: node.weights("loans"))


# --- errors -----------------------------------------------------------------------------------------------------------


def _calls(node: Node) -> list[Callable[[], object]]:
    return [
        lambda: node.models("cats"),
        lambda: node.settings("cats"),
        lambda: node.approve("cats"),
        lambda: node.refuse("cats"),
        lambda: next(node.watch("cats")),
        lambda: node.weights("cats"),
        lambda: node.weights("cats", 1),
    ]


async def test_unknown_study_raises_operator_error(file: Path, fake: FakeNode) -> None:
    def use(node: Node) -> None:
        for call in _calls(node):
            with pytest.raises(OperatorError, match="no study cats"):
                call()

    await _with_node(file, fake, use)


def test_stopped_node_and_missing_config_raise_errors(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PFL_CONFIG", str(file))
    for call in _calls(Node()):
        with pytest.raises(NodeGoneError, match=r"does not respond .* running"):
            call()
    monkeypatch.setenv("P2PFL_CONFIG", str(file.parent / "none.toml"))
    with pytest.raises(OperatorError, match=r"none\.toml: .*read .* --config or P2PFL_CONFIG"):
        Node()


def test_permission_error_suggests_sudo(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("appliance.system.unix_sockets.UnixConnection.connect", refuse)
    with pytest.raises(OperatorError, match=r"^permission denied .*sudo"):
        Node(file).studies()


async def test_studies_with_an_external_site_have_the_internal_metric(file: Path, fake: FakeNode) -> None:
    best = EvaluationView(0, Metrics(0.9, 0.3, 800))
    _update_view(fake, best=best, watch="loss", better="lower", validation_only=["node1"])
    groups = {"internal": Metrics(0.9, 0.2, 400), "external": Metrics(0.9, 0.4, 400)}
    fake.summaries["loans"] = summary_of(fake.details[0].view, groups)

    [study] = await _with_node(file, fake, lambda node: node.studies())
    assert (study.get("compared.loss"), study["loss"]) == (0.2, 0.3)


@pytest.mark.slow
async def test_code_of_a_study_without_a_bundle_raises_the_commands_error(file: Path, fake: FakeNode) -> None:
    name = fake.details[0].study.name
    with pytest.raises(OperatorError, match="carries no code"):
        await _with_node(file, fake, lambda node: node.code(name))
