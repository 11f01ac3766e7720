"""The encoding of protocol 1, which nodes of release 0.2 must compute bit for bit."""

from pathlib import Path

import numpy as np
import pytest

from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import serialize
from appliance.common.errors import OperatorError
from appliance.common.ids import compute_digest
from appliance.federation.compat import wide_integers
from appliance.federation.compat.encoding import read_max_samples
from appliance.federation.secagg.decoding import MAX_SAMPLES_KEY, InvalidSumError
from appliance.federation.secagg.masking import Masks
from appliance.protocol.model_metadata import MAX_SAMPLES
from appliance.protocol.settings import Aggregation
from tests.unit.federation.secagg.sites import (
    LAYOUT,
    SAMPLES,
    Sites,
    random_weights,
    updates,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("spread", "warns"), [(0.1, False), (100.0, True)])
def test_site_warns_when_update_is_clipped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, spread: float, warns: bool
) -> None:
    sites, trained = Sites(tmp_path, 3, protocol=1), updates(3, spread)
    sites.train(trained, {})
    sites.mask_and_sum(sorted(trained), threshold=2)
    assert ("more than 8 " in caplog.text) is warns


def test_mean_beyond_clipping_range_is_detected(tmp_path: Path) -> None:
    """An honest value is at most the clipping range times the sample count, so the mean is bounded too."""
    sites, trained = Sites(tmp_path, 3, protocol=1), updates(3)
    sites.train(trained, {})
    sites.mask_and_sum(sorted(trained))
    quantized = np.frombuffer(sites.masked["node1"], "<u4").copy()
    quantized[-5:-4] += np.uint32(2**30)  # as if a site had masked a value that no valid update contains
    changed = {**sites.masked, "node1": memoryview(quantized.tobytes())}
    with pytest.raises(InvalidSumError, match="further from the base"):
        sites.unmask(sites.sum(changed))


@pytest.mark.parametrize(
    ("most_samples", "largest", "scale"),
    [(MAX_SAMPLES, 1024, 10_000), (5000, 1024, 5000), (5000, 3 * 2**35, 5000), (10**6, 1023, 1000)],
)
def test_statistics_round_determines_sample_scale(tmp_path: Path, most_samples: int, largest: int, scale: int) -> None:
    sites = Sites(tmp_path, 3, kind="describe", aggregation=Aggregation(most_samples=most_samples), protocol=1)
    empty_model = serialize({}, ())
    for name, samples in {"node0": 1000, "node1": largest, "node2": 7}.items():
        sites.sites[name].save_update(empty_model, samples, sites.base, b"")
    masked_sum = sites.mask_and_sum(sorted(sites.sites))
    seeds = sites.recover_seeds(masked_sum, sorted(sites.sites))
    assert seeds is not None
    unmasked = sites.sites["node0"].jobs.unmask(masked_sum, seeds, sites.plan)
    assert read_max_samples(sites.sites["node0"].models.require(unmasked.digest, "it")) == scale
    assert unmasked.samples == 768 + 6 + round_down_count(largest)


def test_site_does_not_mask_update_if_quantization_is_too_coarse(tmp_path: Path) -> None:
    sites, trained = Sites(tmp_path, 3, max_samples=10**8, protocol=1), updates(3)
    sites.train(trained, {})
    with pytest.raises(OperatorError, match=r" 100000000 .* 900 rows .* 0\.001;"):
        sites.mask_and_sum(sorted(trained))


def test_sample_scale_is_covered_by_model_digest() -> None:
    """Otherwise an aggregator could announce a coarser scale, round small sites to 0, and isolate a large one."""
    fine, coarse = (
        serialize(random_weights(0), LAYOUT, {MAX_SAMPLES_KEY: str(max_samples)}) for max_samples in (1000, 10**9)
    )
    assert (read_max_samples(fine), read_max_samples(coarse)) == (1000, 10**9)
    assert fine != coarse


def test_column_sums_added_as_digits_equal_plain_sum() -> None:
    tables = [np.random.default_rng(seed).normal(-50, 1e6, (40, 3)) for seed in range(3)]
    reported = [ColumnSums.from_table(table) for table in tables]
    added = np.stack([wide_integers.to_digits(each.encode()) for each in reported]).sum(0, np.uint32)
    assert wide_integers.decode_column_sums(added, 3) == reported[0] + reported[1] + reported[2]


@pytest.mark.parametrize(
    ("kind", "total", "model"),
    [("train", "9cc19e57aa59ec01", "cdef13a4d3f10e3a"), ("describe", "c57ea85f59d08dd4", "8517c890ce2d78d9")],
)
def test_sum_and_model_have_the_bytes_of_release_0_2(tmp_path: Path, kind: str, total: str, model: str) -> None:
    """The digests were computed by the code that preceded protocol 2's encoding."""
    ramp = np.arange(-500, 500, dtype=np.float32)
    base = {"pooled": np.zeros((4, 2), np.float32), "weight": ramp / 1024}
    sites = Sites(tmp_path, 3, kind=kind, columns=2, protocol=1, base=base)
    for number, (name, site) in enumerate(sites.sites.items()):
        trained = {**base, "weight": ramp * (number - 1) / 37}
        columns = ColumnSums.from_table(ramp.reshape(-1, 2)[100 * number : 100 * number + 50])
        statistics = Counts.none(2) if kind == "train" else columns
        site.save_update(serialize(trained, sites.layout), SAMPLES[name], sites.base, statistics.encode())
    masked_sum = sites.mask_and_sum(sorted(sites.sites))
    content = sites.sites["node0"].models.require(masked_sum.digest, "the sum")
    self_masks = Masks(subtracted=[each.seed for each in sites.agreements.values()])
    assert compute_digest(self_masks.apply(np.frombuffer(content, "<u4")).tobytes())[7:23] == total
    assert sites.unmask(masked_sum).digest[7:23] == model
