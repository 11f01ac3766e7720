"""The trainer's files hold models above 4 GiB, and a slow disk does not look like a hang."""

import shutil

import msgspec
import numpy as np
import pytest
import torch

from appliance.aggregation.serialization import parse, serialize_parts
from appliance.common.ids import compute_digest
from appliance.protocol.model_metadata import TensorLayout
from appliance.protocol.study import Study
from appliance.site.work_orders import WorkOrder
from appliance.trainer.personalization.store import LocalModelRecord, LocalModelStore
from appliance.trainer.process.unfinished_work import StoredResult, load_result, save_result, training_id
from appliance.trainer.training import checkpoint
from appliance.trainer.training.checkpoint import CheckpointHeader, CheckpointStore, parse_tensors, serialize_tensors
from appliance.trainer.training.local_layer_store import LocalLayerStore

LARGE_BYTES = 2**32 + 4096
STUDY = Study("s")
ORDER = WorkOrder("train", 1, compute_digest(b"base"), STUDY, study_round=1)
RESULT = StoredResult(started_at=1.0, config=compute_digest(b"config"), weights=b"weights", samples=7, counts=b"counts")
INLINE_HEADER = CheckpointHeader(training=training_id(ORDER, compute_digest(b"private result")), epoch=0, batches=0)


@pytest.fixture
def directory(tmp_path):
    """A directory that is removed at once, whereas pytest keeps those of several runs."""
    yield tmp_path
    shutil.rmtree(tmp_path)


def large_array():
    """Return an array of which only the last page takes memory."""
    array = np.zeros(LARGE_BYTES // 4, np.float32)
    array[-1] = 7
    return array


def test_result_that_an_earlier_release_stored_inline_is_read(tmp_path):
    store = CheckpointStore(tmp_path)
    store.save(INLINE_HEADER, msgspec.msgpack.encode(RESULT))
    assert load_result(store, ORDER) == RESULT


def test_result_is_read_only_for_its_round(tmp_path):
    store = CheckpointStore(tmp_path)
    save_result(store, ORDER, RESULT)
    assert load_result(store, ORDER) == RESULT
    assert load_result(store, msgspec.structs.replace(ORDER, study_round=2)) is None


def test_checkpoint_sends_heartbeats_while_it_is_hashed_written_and_verified(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "_HEARTBEAT_BYTES", 1000)
    store = CheckpointStore(tmp_path)
    tensors = bytes(range(250)) * 40
    heartbeats = []
    store.save(INLINE_HEADER, tensors, heartbeat=lambda: heartbeats.append("save"))
    assert store.load(heartbeat=lambda: heartbeats.append("load")).tensors == tensors
    assert heartbeats == 20 * ["save"] + 10 * ["load"]


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.timeout(900)
class TestAbove4Gib:
    def test_result_is_stored(self, directory):
        result = msgspec.structs.replace(RESULT, weights=bytes(LARGE_BYTES))
        save_result(CheckpointStore(directory), ORDER, result)
        is_equal = load_result(CheckpointStore(directory), ORDER) == result  # pytest must not print the weights
        assert is_equal

    def test_checkpoint_is_stored(self, directory):
        array = large_array()
        layout = (TensorLayout(name="w", dtype="F32", shape=array.shape),)
        CheckpointStore(directory).save(INLINE_HEADER, *serialize_parts({"w": array}, layout))
        stored = parse(CheckpointStore(directory).load().tensors, layout)
        assert stored["w"][-1] == 7

    def test_local_layers_are_stored(self, directory):
        tensors = {f"w{index}": part for index, part in enumerate(torch.from_numpy(large_array()).chunk(8))}
        store = LocalLayerStore(directory, STUDY)
        store.assign("first model")
        store.save(serialize_tensors(tensors))
        stored = parse_tensors(store.assign("next model"))
        assert stored["w7"][-1] == 7

    def test_local_model_is_stored(self, directory):
        store = LocalModelStore(directory)
        digest = store.put_model(STUDY.name, bytes(LARGE_BYTES))
        size = len(store.get_model(LocalModelRecord(study=STUDY, model=digest)))
        assert size == LARGE_BYTES
