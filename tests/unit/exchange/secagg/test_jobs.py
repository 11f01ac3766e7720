"""Secure aggregation from pending updates to the next model: it matches float64, and invalid sums are detected."""

from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from appliance.aggregation import wide_integers
from appliance.aggregation.column_statistics import ColumnSums
from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import Arrays, parse, serialize
from appliance.common.errors import ApplianceError, OperatorError
from appliance.common.model_metadata import MAX_SAMPLES
from appliance.common.settings import Aggregation
from appliance.exchange.secagg.jobs import MAX_SAMPLES_KEY, InvalidSumError, read_max_samples
from appliance.exchange.secagg.masking import Masks
from tests.unit.exchange.secagg.sites import LAYOUT, ROUND, Sites, random_weights

SAMPLES = {"node0": 900, "node1": 10, "node2": 400, "node3": 333, "node4": 1000}


def updates(count: int, spread: float = 0.1) -> dict[str, tuple[Arrays, int]]:
    """Return the weights and sample counts of ``count`` sites."""
    return {f"node{number}": (random_weights(number + 1, spread), SAMPLES[f"node{number}"]) for number in range(count)}


def evaluation_statistics(correct: int, samples: int, seed: int) -> bytes:
    """Return a site's encoded evaluation statistics."""
    rng = np.random.default_rng(seed)
    logits, targets = rng.normal(size=(samples, 2)).astype(np.float32), rng.integers(0, 2, samples)
    return Counts.of_classes(logits, targets, correct, 0.5).encode()


@pytest.mark.parametrize("dead", [(), ("node3", "node4")])
def test_unmasked_sum_is_weighted_mean_despite_dropouts_after_commit(tmp_path: Path, dead: tuple[str, ...]) -> None:
    sites, trained = Sites(tmp_path, 5), updates(5)
    reported = {name: evaluation_statistics(20, 50, seed) for seed, name in enumerate(trained)}
    sites.train(trained, reported)
    masked_sum = sites.mask_and_sum(sorted(trained), threshold=3)
    seeds = sites.recover_seeds(masked_sum, [name for name in sorted(trained) if name not in dead], threshold=3)
    assert seeds is not None
    unmasked = [site.jobs.unmask(masked_sum, seeds, sites.plan) for site in sites.sites.values()]
    assert len({each.digest for each in unmasked}) == 1, "every member computes the same bytes"
    assert unmasked[0].samples == sum(map(round_down_count, SAMPLES.values())) == 768 + 8 + 384 + 256 + 768
    model = sites.sites["node0"].models.require(unmasked[0].digest, "it")
    for name, values in parse(model, LAYOUT).items():
        exact = sum(
            weights[name].astype(np.float64) * round_down_count(samples) for weights, samples in trained.values()
        )
        assert np.abs(values - exact / unmasked[0].samples).max() < 2e-7
    assert read_max_samples(model) == 1000, "the next round has the same scale"
    total = sum((Counts.none(2).parsed(each) for each in reported.values()), start=Counts.none(2))
    assert unmasked[0].metrics == total.metrics()


@pytest.mark.parametrize(("spread", "warns"), [(0.1, False), (100.0, True)])
def test_site_warns_when_update_is_clipped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, spread: float, warns: bool
) -> None:
    sites, trained = Sites(tmp_path, 3), updates(3, spread)
    sites.train(trained, {})
    sites.mask_and_sum(sorted(trained), threshold=2)
    assert ("more than 8 " in caplog.text) is warns


def test_too_few_share_holders_cannot_unmask(tmp_path: Path) -> None:
    sites, trained = Sites(tmp_path, 5), updates(5)
    sites.train(trained, {})
    masked_sum = sites.mask_and_sum(sorted(trained), threshold=3)
    assert sites.recover_seeds(masked_sum, ["node0", "node1"], threshold=3) is None


def test_server_optimizer_is_applied_to_unmasked_sum(tmp_path: Path) -> None:
    sites, trained = Sites(tmp_path, 3, aggregation=Aggregation("fedadam")), updates(3)
    sites.train(trained, {})
    masked_sum = sites.mask_and_sum(sorted(trained))
    seeds = sites.recover_seeds(masked_sum, sorted(trained))
    assert seeds is not None
    unmasked = sites.sites["node1"].jobs.unmask(masked_sum, seeds, sites.plan)
    model = sites.sites["node1"].models.require(unmasked.digest, "it")
    assert b"aggregation.second/weight" in model[:1000]


def test_sum_with_garbage_update_is_detected(tmp_path: Path) -> None:
    sites, trained = Sites(tmp_path, 3), updates(3)
    sites.train(trained, {})
    masked_sum = sites.mask_and_sum(sorted(trained))
    corrupted = {**sites.masked, "node2": memoryview(bytes(len(sites.masked["node2"])))}
    digests = {site.jobs.sum_masked(corrupted) for site in sites.sites.values()}
    seeds = sites.recover_seeds(masked_sum, sorted(trained))
    assert seeds is not None
    for site in sites.sites.values():
        with pytest.raises(InvalidSumError):
            site.jobs.unmask(replace(masked_sum, digest=next(iter(digests))), seeds, sites.plan)


@pytest.mark.parametrize("length", [0, 7, 4000])
def test_committed_sum_of_wrong_length_is_detected(tmp_path: Path, length: int) -> None:
    sites, trained = Sites(tmp_path, 3), updates(3)
    sites.train(trained, {})
    masked_sum = sites.mask_and_sum(sorted(trained))
    seeds = sites.recover_seeds(masked_sum, sorted(trained))
    assert seeds is not None
    site = sites.sites["node0"]
    with pytest.raises(InvalidSumError, match="another length"):
        site.jobs.unmask(replace(masked_sum, digest=site.models.put(bytes(length))), seeds, sites.plan)


def test_mean_beyond_clipping_range_is_detected(tmp_path: Path) -> None:
    """An honest value is at most the clipping range times the sample count, so the mean is bounded too."""
    sites, trained = Sites(tmp_path, 3), updates(3)
    sites.train(trained, {})
    masked_sum = sites.mask_and_sum(sorted(trained))
    quantized = np.frombuffer(sites.masked["node1"], "<u4").copy()
    quantized[-5:-4] += np.uint32(2**30)  # as if a site had masked a value that no valid update contains
    changed = {**sites.masked, "node1": memoryview(quantized.tobytes())}
    digests = {site.jobs.sum_masked(changed) for site in sites.sites.values()}
    seeds = sites.recover_seeds(masked_sum, sorted(trained))
    assert seeds is not None
    with pytest.raises(InvalidSumError, match="further from the base"):
        sites.sites["node0"].jobs.unmask(replace(masked_sum, digest=digests.pop()), seeds, sites.plan)


def test_masked_update_is_uniform_without_self_mask(tmp_path: Path) -> None:
    """The pairwise masks hide the update even without the self mask, which can't be removed before the commit."""
    sites = Sites(tmp_path, 3)
    sites.train(dict.fromkeys(sites.sites, (sites.base_weights, 100)), {})  # unchanged weights: a delta of zeros
    sites.mask_and_sum(sorted(sites.sites))
    for name, masked in sites.masked.items():
        values = Masks(subtracted=[sites.agreements[name].seed]).apply(np.frombuffer(masked, "<u4"))
        ones = int(np.unpackbits(values.view(np.uint8)).sum())
        assert abs(ones / (values.size * 32) - 0.5) < 0.002


def test_site_does_not_mask_update_from_other_round(tmp_path: Path) -> None:
    sites, trained = Sites(tmp_path, 3), updates(3)
    sites.train(trained, {})
    sites.plan = sites.plan_with(round=ROUND + 1)
    with pytest.raises(ApplianceError, match="another round"):
        sites.mask_and_sum(sorted(trained))


@pytest.mark.parametrize(
    ("most_samples", "largest", "scale"),
    [(MAX_SAMPLES, 1024, 10_000), (5000, 1024, 5000), (5000, 3 * 2**35, 5000), (10**6, 1023, 1000)],
)
def test_statistics_round_determines_sample_scale(tmp_path: Path, most_samples: int, largest: int, scale: int) -> None:
    sites = Sites(tmp_path, 3, kind="describe", aggregation=Aggregation(most_samples=most_samples))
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
    sites, trained = Sites(tmp_path, 3, max_samples=10**8), updates(3)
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
    assert ColumnSums.from_digit_sums(added, 3) == reported[0] + reported[1] + reported[2]
