"""Secure aggregation with 16 or 8 bits for each parameter."""

import hashlib
import itertools
import struct
from dataclasses import replace

import msgspec
import numpy as np
import pytest

from appliance.aggregation.serialization import parse_model
from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.quantization import BLOCK_SIZE, Quantizer
from appliance.federation.secagg.ranges import FINE_GRID, bound_of, level_of
from appliance.protocol.settings import Delivery, Privacy, Rounds
from appliance.protocol.study import Study
from appliance.protocol.study_validation import find_study_error, stored_study_error
from tests.unit.federation.secagg.plain_sum import PlainSum
from tests.unit.federation.secagg.sites import SHARED, SUM, Sites, updates

WIDTHS = {"int8": 8, "float16": 16}
INT8 = Delivery(compression="int8")
SIZE = BLOCK_SIZE + 4099  # two blocks, the second with padding
each_width = pytest.mark.parametrize("compression", WIDTHS)


def sum_of(deltas, compression, privacy=SUM):
    """Return a round in which each site changes the tensor ``w`` from zero."""
    sites = [({"w": np.float32(each)}, 64) for each in deltas]
    return PlainSum({"w": np.zeros(len(deltas[0]), np.float32)}, sites, privacy, compression=compression)


def noise(sites, seed=0):
    return np.random.default_rng(seed).normal(0, 1e-3, (sites, SIZE))


@each_width
def test_input_has_the_width_of_its_compression(compression):
    exact, narrow = (sum_of(noise(3), each).layout.words for each in ("float32", compression))
    assert narrow / exact == pytest.approx(WIDTHS[compression] / 32, abs=0.002)


@each_width
def test_changes_far_below_one_step_survive_on_average(compression):
    step = 1 / Quantizer(WIDTHS[compression]).scale(5)
    deltas = np.tile([0.02 * step, -0.3 * step, 0.0], (5, 100_000))
    deltas[:, 0] = 0.9
    mean = sum_of(deltas, compression).model()["w"][3:].reshape(-1, 3)
    assert mean.mean(0) / step == pytest.approx([0.02, -0.3, 0], abs=0.005)
    assert not mean[:, 2].any()


@each_width
@pytest.mark.parametrize("sites", [3, 32])
@pytest.mark.parametrize("magnitude", [1e-40, 2**-20, 1.0, 2.0**127])
def test_nothing_wraps_if_all_sites_are_just_below_the_bound(compression, sites, magnitude):
    largest = np.nextafter(np.float32(magnitude), np.float32(0))
    delta = np.random.default_rng(0).choice([-largest, largest], 5000)
    step = bound_of(level_of(float(largest), FINE_GRID), FINE_GRID) / Quantizer(WIDTHS[compression]).scale(sites)
    mean = sum_of([delta] * sites, compression).model()["w"]
    assert np.abs(mean.astype(float) - delta).max() <= sites * step + 2e-45


@each_width
def test_small_tensors_statistics_and_counters_stay_exact(compression):
    rng = np.random.default_rng(0)
    sizes = {"bias": 4095, "bn.num_batches_tracked": 5000, "bn.running_var": 5000, "weight": 4096}
    base = {name: np.zeros(size, np.float32) for name, size in sizes.items()}
    sites = [({name: rng.random(size, np.float32) for name, size in sizes.items()}, 64) for _ in range(4)]
    model = PlainSum(base, sites, SUM, compression=compression).model()
    errors = {name: np.abs(model[name] - np.mean([each[name] for each, _ in sites], 0)).max() for name in sizes}
    assert {name for name, error in errors.items() if error > 2e-7} == {"weight"}


@each_width
def test_any_changed_word_invalidates_the_sum(compression):
    round_, rng = sum_of(noise(4), compression), np.random.default_rng(0)
    total, blocks = round_.total(), list(round_.layout.blocks())
    edges = [index for block in blocks for index in (block.start, block.stop - 2, block.stop - 1)]
    for index in [*edges, *rng.integers(blocks[0].start, total.size, 40)]:
        changed = total.copy()
        changed[index] ^= np.uint32(1 << rng.integers(32))
        with pytest.raises(InvalidSumError):
            round_.decode(changed)


@pytest.mark.parametrize("bits", WIDTHS.values())
def test_block_has_the_words_that_the_protocol_specifies(bits):
    values, lanes = [1, -2, 127, -128, 5], 32 // bits
    words = [sum(q << (j * bits) for j, q in enumerate(values[i : i + lanes])) for i in range(0, 5, lanes)]
    coefficients = struct.unpack("<5I", hashlib.shake_128(b"p2pfl-node/checksum/1").digest(20))
    words.append(sum((a | 1) * q for a, q in zip(coefficients, values, strict=True)))
    packed = Quantizer(bits).pack(np.array(values, float), np.random.default_rng(0))
    assert packed.tolist() == [word % 2**32 for word in words]


@pytest.mark.parametrize("bits", WIDTHS.values())
def test_overflow_is_detected_although_each_input_is_valid(bits):
    quantizer, values = Quantizer(bits), np.zeros(100)
    values[17] = 2 ** (bits - 2)
    words = quantizer.pack(values.copy(), np.random.default_rng(0))
    assert quantizer.unpack(words, 100).tolist() == values.tolist()
    assert quantizer.unpack(words + words, 100) is None


@pytest.mark.slow
@each_width
@pytest.mark.parametrize("sites", [3, 32])
@pytest.mark.parametrize("outlier", [0.0, 0.1, 1.0])
def test_rounding_noise_trips_no_norm_limit(compression, sites, outlier):
    """Equal updates leave no slack in the triangle inequality, and an outlier makes the steps coarse."""
    delta = noise(1)[0]
    delta[0] = outlier
    delta *= 0.9999 / np.linalg.norm(delta)
    assert np.isfinite(sum_of([delta] * sites, compression, SHARED).model()["w"]).all()


@each_width
def test_member_that_ignores_its_norm_limit_is_detected(compression):
    deltas = noise(5)
    round_ = sum_of(deltas, compression, SHARED)
    byzantine = sum_of([np.sign(deltas[0]) * 0.03], compression, SHARED)
    round_.encoders["node0"] = encoder = byzantine.encoders["node0"]
    encoder.size = replace(encoder.size, norms=round_.reports["node0"].norms)
    with pytest.raises(InvalidSumError, match="norm"):
        round_.decode(round_.total())


@pytest.mark.slow
@each_width
def test_masked_vector_is_the_same_however_it_is_read_and_all_nodes_compute_one_model(tmp_path, compression):
    sites, trained = Sites(tmp_path, 4), updates(4)
    study = msgspec.structs.replace(sites.plan.study, delivery=Delivery(compression=compression))
    sites.plan = sites.plan_with(study=study)
    sites.train(trained, {})
    sites.agree(list(trained))
    masked, rng = {}, np.random.default_rng(0)
    for name, site in sites.sites.items():
        vector = site.jobs.mask(sites.agreements[name], sites.plan, sites.ranges)
        cuts = sorted({0, 1, 7, len(vector), *rng.integers(len(vector), size=20).tolist()})
        masked[name] = memoryview(b"".join(vector[start:stop] for start, stop in itertools.pairwise(cuts)))
        assert masked[name] == vector[:]
        vector.discard()
        with pytest.raises(ConnectionAbortedError):
            vector[:4]
    masked_sum, seeds = sites.sum(masked), [each.seed for each in sites.agreements.values()]
    [result] = {site.jobs.unmask(masked_sum, seeds, sites.plan).digest for site in sites.sites.values()}
    model = parse_model(sites.sites["node1"].models.require(result, "the model"), sites.layout)
    expected = np.average([each["weight"] for each, _ in trained.values()], 0, [768, 8, 384, 256])
    assert np.abs(model["weight"] - expected).max() < 4 / Quantizer(WIDTHS[compression]).scale(4)


def test_width_that_is_too_narrow_for_the_training_sites_is_refused():
    study = Study("s", privacy=SUM, delivery=INT8)
    names = tuple(f"node{number}" for number in range(33))
    assert not find_study_error(study, 32)
    assert "float16" in find_study_error(study, 33)
    assert "float16" in find_study_error(msgspec.structs.replace(study, privacy=Privacy("sum", sites=names)))
    assert not find_study_error(msgspec.structs.replace(study, privacy=Privacy("sum", sites=names[:5])), 40)
    assert not find_study_error(msgspec.structs.replace(study, rounds=Rounds(validation_only=names[:1])), 33)
    assert not find_study_error(msgspec.structs.replace(study, delivery=Delivery(compression="float16")), 1000)


def test_other_delivery_keys_are_refused_and_protocol_2_stores_its_own_error():
    study = Study("s", privacy=SUM, delivery=Delivery(window_s=0.0, compression="int8"))
    assert find_study_error(study).startswith("delivery.window_s:")
    stored = stored_study_error(msgspec.structs.replace(study, delivery=INT8), 2)
    assert stored == 'delivery: has no effect with privacy.exchange = "sum"; remove this section'
