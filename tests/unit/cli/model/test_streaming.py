"""Models pass between files and the operator API in chunks, and change their dtypes on the way."""

import asyncio
import os
import threading
from unittest import mock

import numpy as np
import pytest
import safetensors.numpy
from msgspec.structs import replace

from appliance.aggregation.model_description import Description, TensorDescription
from appliance.aggregation.serialization import serialize_arrays
from appliance.common.errors import DiskFullError, OperatorError
from appliance.common.zero_copy import hash_buffer
from appliance.config.config import load
from appliance.federation.storage.models import ModelStore
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.study_start import StudyStarter
from appliance.protocol.settings import TaskSettings
from appliance.protocol.study import Study
from appliance.sdk.client import NodeApi
from appliance.study_setup.study_file import read_initial_model
from appliance.system.file_buffer import FileBuffer
from tests.large_models import LARGE_BYTES, has_large_tensor, little_memory, write_sparse_model
from tests.unit.cli.model.command_helpers import _error_message, _invoke
from tests.unit.node.api.entries import details, entry
from tests.unit.node.api.fake import FakeNode, served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ELEMENTS = [pytest.param(2**24, id="64 MiB"), pytest.param(LARGE_BYTES // 4, id="4 GiB", marks=pytest.mark.release)]
STUDY = Study("digits", task=TaskSettings("script"), initial="initial.safetensors")


@pytest.fixture
def folder(tmp_path):
    return create_cluster(tmp_path / "cluster", ClusterPlan(nodes=1))[0].parent


@pytest.fixture
def out(tmp_path):
    (tmp_path / "out").mkdir()
    return tmp_path / "out" / "model.safetensors"


def node_with(model):
    node = FakeNode()
    digest = hash_buffer(model)
    node.entries = [replace(entry(1), digest=digest)]
    node.bytes = {digest: model}
    node.details = [details(STUDY)]
    return node


def described(values, dtype):
    description = Description(tensors=(TensorDescription(name="w", dtype=dtype, role="parameter"),))
    return serialize_arrays({"w": np.float32(values)}, description.to_metadata())


@pytest.mark.parametrize("elements", ELEMENTS)
async def test_export_needs_little_memory(folder, out, tmp_path, elements):
    write_sparse_model(tmp_path / "stored", elements=elements)
    node = node_with(FileBuffer(os.open(tmp_path / "stored", os.O_RDONLY), tmp_path))
    await _invoke(folder, node_with(described([1], "float32")), "export", 1, "--out", out)  # imports the command
    with little_memory(tmp_path):
        result = await _invoke(folder, node, "export", 1, "--out", out, "--force")
        assert result.exit_code == 0, result.output
        assert has_large_tensor(out, elements)


@pytest.mark.parametrize("elements", ELEMENTS)
async def test_initial_model_reaches_the_nodes_store_in_float32_with_little_memory(folder, tmp_path, elements):
    write_sparse_model(tmp_path / STUDY.initial, "BF16", elements)
    state = load(folder / "node.toml").state
    store = ModelStore(tmp_path / "models")
    starter = mock.Mock(_models=store)
    node = FakeNode()
    node.store_initial_model = lambda chunks, size: StudyStarter.receive_initial_model(starter, chunks, size)

    with little_memory(tmp_path):
        async with served(node, state):
            await asyncio.to_thread(NodeApi(state).start_study, STUDY, read_initial_model(STUDY, tmp_path))
        ((_, digest),) = node.started
        assert has_large_tensor(store.path(digest), elements)


@pytest.mark.release
async def test_model_above_4_gib_is_read_for_a_job(folder, tmp_path):
    write_sparse_model(tmp_path / "stored")
    node = node_with(FileBuffer(os.open(tmp_path / "stored", os.O_RDONLY), tmp_path))
    async with served(node, folder / "state"):
        size = await asyncio.to_thread(lambda: len(NodeApi(folder / "state").model(node.entries[0])))
    assert size == (tmp_path / "stored").stat().st_size


async def test_upload_that_the_node_refuses_early_names_the_cause(folder):
    node = FakeNode()
    node.store_initial_model = mock.AsyncMock(side_effect=DiskFullError("the disk is full"))
    async with served(node, folder / "state"):
        # The node closes the connection if the rest of the body takes too long.
        closing = mock.patch("aiohttp.streams.StreamReader.readany", side_effect=TimeoutError)
        with closing, pytest.raises(OperatorError, match="the disk is full"):
            await asyncio.to_thread(NodeApi(folder / "state").start_study, STUDY, bytes(2**24))


def test_initial_model_may_be_a_pipe(tmp_path):
    os.mkfifo(tmp_path / STUDY.initial)
    model = described([1], "float32")
    writer = threading.Thread(target=(tmp_path / STUDY.initial).write_bytes, args=(model,))
    writer.start()
    assert read_initial_model(STUDY, tmp_path)[:] == model
    writer.join()


async def test_export_of_a_damaged_model_leaves_no_file(folder, out):
    node = node_with(described([1], "float32"))
    node.bytes[node.entries[0].digest] = described([2], "float32")
    assert "does not match" in _error_message(await _invoke(folder, node, "export", 1, "--out", out))
    assert not list(out.parent.iterdir())


@pytest.mark.parametrize(
    ("dtype", "expected"),
    [("float16", [0.25, 2.75]), ("float64", [0.25, 2.75]), ("int64", [0, 3]), ("uint16", [0, 3]), ("bool", [0, 1])],
)
async def test_export_has_the_networks_dtype_on_request_and_converts_back(folder, out, dtype, expected):
    await _invoke(folder, node_with(described([0.25, 2.75], dtype)), "export", 1, "--out", out, "--dtype", "network")
    values = safetensors.numpy.load_file(out)["w"]
    assert (values.dtype, values.tolist()) == (dtype, expected)

    initial = read_initial_model(replace(STUDY, initial=out.name), out.parent)
    assert safetensors.numpy.load(initial[:])["w"].tolist() == expected


async def test_bfloat16_is_rounded_as_in_pytorch(folder, out):
    torch = pytest.importorskip("torch")
    ties = np.uint32([0x3F808000, 0x3F818000, 0xBF808000, 0x3F808001, 0x00008000]).view(np.float32)
    values = np.concatenate([ties, np.random.default_rng(0).standard_normal(2**20, np.float32)])
    await _invoke(folder, node_with(described(values, "bfloat16")), "export", 1, "--out", out, "--dtype", "network")
    with safetensors.safe_open(out, "pt") as file:
        assert torch.equal(file.get_tensor("w"), torch.from_numpy(values).bfloat16())


@pytest.mark.parametrize(
    ("model", "options"),
    [
        (described([1e5], "float16"), []),
        (described([3.4e38], "bfloat16"), []),
        (described([1], "float8_e5m2"), []),
        (serialize_arrays({"w": np.float32([1])}), []),
        (described([1], "float16"), ["--format", "committed"]),
    ],
    ids=["float16 overflows", "bfloat16 overflows", "unknown dtype", "no description", "other format"],
)
async def test_dtype_that_can_not_be_written_is_refused_and_leaves_no_file(folder, out, model, options):
    result = await _invoke(folder, node_with(model), "export", 1, "--out", out, "--dtype", "network", *options)
    assert "--dtype" in _error_message(result)
    assert not list(out.parent.iterdir())
