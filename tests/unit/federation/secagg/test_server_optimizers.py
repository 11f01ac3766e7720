"""A server optimizer steps the sum block by block, and gives the same bytes as a step of the whole model."""

import tracemalloc
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from appliance.aggregation.lazy_arrays import flatten_arrays
from appliance.aggregation.serialization import Arrays, network_arrays, serialize_arrays
from appliance.common.ids import compute_digest
from appliance.federation.secagg.decoding import InvalidSumError, apply_strategy, decode_sum
from appliance.federation.secagg.jobs import UnmaskingReader
from appliance.federation.secagg.masking import Masks
from appliance.federation.secagg.quantization import BLOCK_SIZE
from appliance.federation.storage.models import ModelStore
from appliance.protocol.settings import Aggregation, StrategyName
from tests.unit.federation.secagg.plain_sum import PlainSum
from tests.unit.federation.secagg.sites import SHARED, SUM

OPTIMIZERS = ("fedavgm", "fedadam", "fedyogi")
SHAPES = {
    "a": (),
    "bn.running_mean": (5,),
    "empty": (0, 3),
    "weight": (3, BLOCK_SIZE - 7),
}
"""``a`` is stored before the moments, and the other tensors after them."""


def random_model(seed: int, shapes: dict[str, tuple[int, ...]] = SHAPES) -> Arrays:
    random = np.random.default_rng(seed)
    return {name: np.asarray(random.standard_normal(shape), np.float32) for name, shape in shapes.items()}


def create_round(base: bytes, strategy: StrategyName, updates: list[Arrays], **options: object) -> PlainSum:
    weighted = [(update, 64) for update in updates]
    privacy = options.pop("privacy", SUM)
    return PlainSum(network_arrays(base), weighted, privacy, aggregation=Aggregation(strategy), content=base, **options)


@pytest.mark.parametrize("compression", ["float32", "int8"])
@pytest.mark.parametrize("strategy", OPTIMIZERS)
def test_blocks_give_same_bytes_as_whole_model(strategy: StrategyName, compression: str) -> None:
    base = serialize_arrays(random_model(0))
    for number in (1, 2):  # without the optimizer's state, and with it
        updates = [random_model(10 * number + site) for site in range(3)]
        stepped = create_round(base, strategy, updates, compression=compression)
        total = stepped.total()
        mean = create_round(base, "mean", updates, compression=compression).model(total)

        expected = apply_strategy(stepped.layout.plan, base, flatten_arrays(mean), samples=192)
        base = stepped.decode(total).model
        assert compute_digest(base) == compute_digest(expected)


def test_negative_zero_is_stored_as_in_whole_model() -> None:
    tiny = np.finfo(np.float32).smallest_subnormal
    zeros = {"bn.running_mean": np.zeros(4, np.float32)}
    negative = {"bn.running_mean": np.full(4, -tiny, np.float32)}
    base = serialize_arrays(zeros)
    updates = [zeros, zeros, negative]

    mean = create_round(base, "mean", updates).model()
    stepped = create_round(base, "fedavgm", updates).model()
    assert np.signbit(mean["bn.running_mean"]).all()
    assert not np.signbit(stepped["bn.running_mean"]).any()


def test_norms_are_checked_after_last_block() -> None:
    base = random_model(0)
    updates = [{name: values + np.float32(1e-3) for name, values in base.items()}] * 3
    stepped = create_round(serialize_arrays(base), "fedadam", updates, privacy=SHARED)
    total = stepped.total()
    total[-BLOCK_SIZE:] = 2**30

    with pytest.raises(InvalidSumError, match="norm"):
        stepped.decode(total)


def measure_peak_bytes(function: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_stored_step_needs_less_memory_than_network(tmp_path: Path) -> None:
    shapes = {"weight": (48, BLOCK_SIZE)}
    network = serialize_arrays(random_model(0, shapes))
    stepped = create_round(network, "fedadam", [random_model(1, shapes)])
    total = stepped.total()
    models = ModelStore(tmp_path)

    def store() -> None:
        reader = UnmaskingReader(total.data.cast("B"), Masks())
        header = reader.read(stepped.layout.header.size)
        decode_sum(stepped.layout, header, reader.read, 1, {}, store=models.put_chunks)

    assert measure_peak_bytes(store) < len(network)
    assert models.digests() == {compute_digest(stepped.decode(total).model)}
