"""Secure aggregation from pending updates to the next model: it matches float64, and invalid sums are detected."""

from pathlib import Path

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from appliance.aggregation.column_statistics import ColumnSums, read_statistics
from appliance.aggregation.count_rounding import round_down_count
from appliance.aggregation.counts import Counts
from appliance.aggregation.serialization import parse, serialize
from appliance.common.errors import ApplianceError
from appliance.federation.secagg.decoding import InvalidSumError
from appliance.federation.secagg.masking import Masks
from appliance.protocol.settings import Aggregation
from tests.unit.federation.secagg.sites import (
    LAYOUT,
    ROUND,
    SAMPLES,
    SHARED,
    SUM,
    Sites,
    evaluation_statistics,
    updates,
)

pytestmark = pytest.mark.slow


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
    total = sum((Counts.none(2).decode_like(each) for each in reported.values()), start=Counts.none(2))
    assert unmasked[0].metrics == total.metrics(by_class=True)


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
    sites.mask_and_sum(sorted(trained))
    corrupted = {**sites.masked, "node2": memoryview(bytes(len(sites.masked["node2"])))}
    with pytest.raises(InvalidSumError):
        sites.unmask(sites.sum(corrupted))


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


def test_masked_update_is_uniform_without_self_mask(tmp_path: Path) -> None:
    """The pairwise masks hide the update even without the self mask, which can't be removed before the commit."""
    sites = Sites(tmp_path, 3)
    sites.train(dict.fromkeys(sites.sites, (sites.base_weights, 100)), {})  # unchanged weights: a delta of zeros
    sites.mask_and_sum(sorted(sites.sites))
    for name, masked in sites.masked.items():
        values = Masks(subtracted=[sites.agreements[name].seed]).apply(np.frombuffer(masked, "<u4"))
        ones = int(np.unpackbits(values.view(np.uint8)).sum())
        assert abs(ones / (values.size * 32) - 0.5) < 0.002


def test_site_does_not_mask_update_that_predates_the_last_commit_of_its_study(tmp_path: Path) -> None:
    sites, trained = Sites(tmp_path, 3), updates(3)
    sites.train(trained, {})
    sites.plan = sites.plan_with(round=ROUND + 1, head=msgspec.structs.replace(sites.plan.head, round=ROUND))
    with pytest.raises(ApplianceError, match="another round"):
        sites.mask_and_sum(sorted(trained))


@pytest.mark.parametrize(("privacy", "samples"), [(SUM, 768 + 8 + 384), (SHARED, 900 + 10 + 400)])
def test_statistics_round_pools_columns_with_negative_sums(tmp_path: Path, privacy, samples: int) -> None:
    sites = Sites(
        tmp_path, 3, kind="describe", columns=2, privacy=privacy, base={"pooled": np.zeros((4, 2), np.float32)}
    )
    tables = [np.random.default_rng(seed).normal((-50, seed - 1), 1e3, (40, 2)) for seed in range(3)]
    for (name, site), table in zip(sites.sites.items(), tables, strict=True):
        site.save_update(serialize({}, ()), SAMPLES[name], sites.base, ColumnSums.from_table(table).encode())
    unmasked, pooled = sites.unmask(sites.mask_and_sum(sorted(sites.sites))), np.concatenate(tables)
    assert unmasked.samples == samples
    exact = np.frombuffer(unmasked.column_totals, "<f4").reshape(4, 2)
    np.testing.assert_allclose(exact[2:], [pooled.mean(0), pooled.std(0)], rtol=1e-6)
    assert read_statistics(sites.model(unmasked)).tolist() == [[120, 120], [0, 0], [0, 0], [960, 960]]


@pytest.mark.parametrize(("first_cohort", "has_metrics"), [(3, True), (4, False)])
def test_second_sum_without_a_site_has_no_evaluation_statistics(
    tmp_path: Path, first_cohort: int, has_metrics: bool
) -> None:
    """The difference from the first sum would be the statistics of the site that left."""
    sites, trained = Sites(tmp_path, 4), updates(3)
    sites.plan = sites.plan_with(first_cohort=tuple(sites.sites)[:first_cohort])
    sites.train(trained, {name: evaluation_statistics(20, 50, seed) for seed, name in enumerate(trained)})
    unmasked = sites.unmask(sites.mask_and_sum(sorted(trained)))
    assert (unmasked.metrics is not None) is has_metrics
    assert not unmasked.has_invalid_statistics
