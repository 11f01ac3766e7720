"""The layout of a large model's vector, which the event loop creates."""

import itertools
import os
import tracemalloc

import pytest

from appliance.aggregation.serialization import data_size, encode_header
from appliance.federation.secagg.encoding import VectorLayout
from appliance.federation.studies.round_plan import RoundPlan
from appliance.protocol.model_metadata import TensorLayout
from appliance.protocol.settings import Delivery, Privacy
from appliance.protocol.study import InitialModel, Study
from appliance.system.file_buffer import FileBuffer


def layout_of(directory, sizes, compression="float32"):
    """Return the layout for a model in a sparse file."""
    tensors = tuple(TensorLayout(name=f"w{index}", dtype="F32", shape=(size,)) for index, size in enumerate(sizes))
    path = directory / "model"
    path.write_bytes(encode_header(tensors))
    os.truncate(path, path.stat().st_size + data_size(tensors))
    study = Study("s", privacy=Privacy("sum"), delivery=Delivery(compression=compression))
    plan = RoundPlan(study, InitialModel("sha256:" + "0" * 64), None, 1, "train")
    return VectorLayout(plan, FileBuffer(os.open(path, os.O_RDONLY), directory))


def test_layout_of_seven_billion_parameters_lists_no_blocks(tmp_path):
    tracemalloc.start()
    try:
        layout = layout_of(tmp_path, [10**9] * 7)
        [last] = layout.blocks(layout.words - 1)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert layout.words - layout.header.size == 7 * 10**9
    assert (last.tensor, last.values.stop, last.stop) == (6, 10**9, layout.words)
    assert peak < 2**20


@pytest.mark.parametrize("compression", ["float32", "int8"])
def test_blocks_from_any_word_are_the_rest_of_all_blocks(tmp_path, compression):
    layout = layout_of(tmp_path, [0, 2**17, 5, 0, 200_001, 0], compression)
    blocks = list(layout.blocks())
    assert (blocks[0].start, blocks[-1].stop) == (layout.header.size, layout.words)
    assert all(block.stop == following.start for block, following in itertools.pairwise(blocks))

    for index, block in enumerate(blocks):
        assert list(layout.blocks(block.start)) == list(layout.blocks(block.stop - 1)) == blocks[index:]
    assert not list(layout.blocks(layout.words))
