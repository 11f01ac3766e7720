"""``best`` and ``latest`` in the commands, the operator API and ``Node``, and the columns of ``model list``."""

import asyncio
import json

import aiohttp
import numpy as np
import pytest
import safetensors.numpy
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.protocol.model_metadata import Metrics
from appliance.protocol.operator_requests import RollBack
from appliance.protocol.study import Study
from appliance.sdk.node import Node
from appliance.sdk.views.models import EvaluationView, ModelView
from appliance.system.socket_auth import SOCKET_NAME
from tests.ports import free_ports
from tests.unit.node.api.entries import details, entry
from tests.unit.node.api.fake import FakeNode, served

WEIGHTS = [safetensors.numpy.save({"w": np.full(2, version + 1, np.float32)}) for version in range(4)]

pytestmark = pytest.mark.slow


def _details(name, best, latest=3, **changes):
    found = details(Study(name))
    best = None if best is None else EvaluationView(best, Metrics(0.9, 0.3, 100))
    model = None if latest is None else ModelView(latest, compute_digest(b""), None, None)
    return replace(found, view=replace(found.view, best=best, model=model, **changes))


@pytest.fixture
def fake():
    """A node whose default study, digits, has its best model at version 2. The studies around it have other ones."""
    node = FakeNode()
    node.entries = [entry(version, 0.9, digest=compute_digest(each)) for version, each in enumerate(WEIGHTS)]
    node.bytes = {compute_digest(each): each for each in WEIGHTS[1:]}
    node.details = [_details("earlier", 1, 1), _details("digits", 2), _details("queued", None, None)]
    return node


@pytest.fixture
async def config(tmp_path, fake):
    file = create_cluster(tmp_path / "c", ClusterPlan(nodes=1, base_port=free_ports(3)))[0]
    async with served(fake, file.parent / "state"):
        yield file


async def _model(config, *arguments, columns="80"):
    arguments = ["model", *map(str, arguments), "--config", str(config)]
    return await asyncio.to_thread(CliRunner(env={"COLUMNS": columns}).invoke, main, arguments)


@pytest.mark.parametrize(("alias", "version"), [("best", 2), ("latest", 3)])
async def test_alias_selects_the_version_of_the_study_everywhere(config, tmp_path, alias, version):
    out = tmp_path / "model.safetensors"
    assert (await _model(config, "export", alias, "--out", out)).exit_code == 1, "the cluster has several studies"
    result = await _model(config, "export", alias, "--study", "digits", "--out", out)
    assert f"version {version} (the {alias} of digits)" in result.stdout
    assert out.read_bytes() == WEIGHTS[version]
    assert json.loads(out.with_name(out.name + ".json").read_text())["version"] == version
    assert f"version {version} (" in (await _model(config, "diff", 1, alias, "--study", "digits")).stdout
    assert (await asyncio.to_thread(Node(config).weights, "digits", alias))["w"][0] == version + 1
    assert await asyncio.to_thread(Node(config).site_results, "digits", alias) == []
    connector = aiohttp.UnixConnector(str(config.parent / "state" / SOCKET_NAME))
    async with aiohttp.ClientSession(connector=connector) as client, client.get(f"http://n/v1/models/{alias}") as reply:
        assert await reply.read() == WEIGHTS[version]
        assert reply.headers["Content-Location"] == f"/v1/models/{version}?study=digits"


async def test_rollback_sends_the_number_of_the_best_version_and_only_for_the_active_study(config, fake):
    assert (await _model(config, "rollback", "best", "--study", "earlier")).exit_code == 1
    assert "version 2 (the best of digits)" in (await _model(config, "rollback", "best", "--study", "digits")).stdout
    connector = aiohttp.UnixConnector(str(config.parent / "state" / SOCKET_NAME))
    async with aiohttp.ClientSession(connector=connector) as client:
        for version, status in (("best", 204), ("worst", 400)):
            async with client.post("http://n/v1/requests", json={"type": "RollBack", "version": version}) as reply:
                assert reply.status == status
    assert fake.requests == [RollBack(2, study="digits"), RollBack(2)]


async def test_rollback_of_a_finished_default_study_can_not_hit_one_that_trains_next(config, fake):
    fake.details = [_details("digits", 2, state="finished")]
    await _model(config, "rollback", "best")
    assert fake.requests == [RollBack(2, study="digits")]


@pytest.mark.parametrize(
    ("study", "remedy"),
    [
        (_details("digits", None), "study wait digits"),
        (_details("digits", None, state="paused", command="study resume digits"), "study resume digits"),
        (_details("digits", None, state="finished"), "use latest"),
        (_details("digits", None, None), "no model yet"),
        (_details("digits", 0), "not stored on this node"),
    ],
)
async def test_best_without_a_usable_model_is_an_error(config, fake, tmp_path, study, remedy):
    fake.details = [study]
    result = await _model(config, "export", "best", "--out", tmp_path / "model")
    assert result.exit_code == 1
    assert remedy in result.stderr
    assert not (tmp_path / "model").exists()
    with pytest.raises(OperatorError, match=remedy):
        await asyncio.to_thread(Node(config).weights, "digits", "best")


@pytest.mark.parametrize("version", ["worst", "1.5", str(2**62)])
async def test_other_words_are_rejected(config, version):
    assert (await _model(config, "diff", 1, version)).exit_code == 2
    with pytest.raises(OperatorError):
        await asyncio.to_thread(Node(config).weights, "digits", version)


REGRESSION = {"R2": 0.61, "absolute error": 31234.5, "RMSE": 45678.9, "share in range": 0.8}


@pytest.mark.parametrize(
    ("watch", "heading", "metrics", "cell"),
    [
        ("f1", "F1", Metrics(0.9, 0.3, 100, f1=0.75, auroc=0.95), "*0.7500"),
        ("auroc", "AUROC", Metrics(0.9, 0.3, 100, f1=0.75, auroc=0.95), "*0.9500"),
        ("R2", "R2", Metrics(0.0, 0.3, 100, own=REGRESSION), "*0.6100"),
        ("RMSE", "RMSE", Metrics(0.0, 0.3, 100, own=REGRESSION), "*45678.9"),
        ("dice", "dice", Metrics(0.0, 0.3, 100, own={"dice": 2e-6}), "*2.00e-06"),
    ],
)
async def test_list_has_the_watched_metric_first_and_marks_the_best(config, fake, watch, heading, metrics, cell):
    fake.entries = [replace(each, metrics=metrics) for each in fake.entries]
    fake.details = [_details("digits", 2, watch=watch)]
    lines = (await _model(config, "list")).stdout.splitlines()
    assert [line.split()[2] for line in lines[:5]] == [heading, cell[1:], cell[1:], cell, cell[1:]]
    assert max(map(len, lines)) <= 80
    assert "Version 2 is the best" in lines[-1]
    wide = (await _model(config, "list", columns="200")).stdout.splitlines()[0]
    assert all(name in wide for name in (*metrics.own, "loss", "time", "digest"))
