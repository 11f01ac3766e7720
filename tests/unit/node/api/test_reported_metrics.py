"""Metrics that a program reports by name, from the client's encoding to the pooled result."""

import math

import msgspec
import numpy as np
import pytest
import torch

from appliance.aggregation.counts import Counts
from appliance.aggregation.site_reports import agrees_with, build_report, is_permitted, pool_reports
from appliance.cluster.raft.messages import MAX_ENTRY_BYTES
from appliance.common.errors import OperatorError, RemoteError
from appliance.node.api.reported_metrics import complete_counts, convert_report
from appliance.protocol.metrics import display_metric_names, without_internal_metrics
from appliance.protocol.model_metadata import MetricNames, Norms
from appliance.protocol.settings import Privacy
from appliance.site.payloads import to_count
from tests.unit.node.api.reported_metrics_helpers import HIDDEN, SHARED, order_for, report, shared_counts


def pooled(*sites, privacy=SHARED):
    """Pool (metrics, samples) pairs in a study that the first site has started."""
    order = order_for(sites[0][0], privacy)
    return sum((shared_counts(order, *site) for site in sites), Counts.empty_for(order)).metrics(by_class=True)


def test_metrics_are_weighted_by_samples_and_accuracy_is_not_rounded():
    sites = (
        ({"loss": 1, "accuracy": 0.85, "F1": 0.5, "auroc": 0.7, "average_precision": 0.1, "dice": 0.2}, 10),
        ({"dice": 0.6, "loss": 2, "accuracy": 0.45, "F1": 0.9, "auroc": 0.7, "average_precision": 0.1}, 30),
    )
    result = pooled(*sites)
    assert (result.loss, result.accuracy, result.f1, result.own["dice"]) == pytest.approx((1.75, 0.55, 0.8, 0.5))
    assert (result.auroc, result.average_precision, result.samples) == pytest.approx((0.7, 0.1, 40))
    order = order_for(sites[0][0])
    assert "average_precision" in display_metric_names(order.metrics)
    assert agrees_with(result, pool_reports(build_report(5, shared_counts(order, *site), Norms()) for site in sites))


@pytest.mark.parametrize(("defined", "shared"), [(9, None), (10, 0.75)])
def test_auroc_is_not_in_a_sites_report_if_it_is_defined_for_few_samples(defined, shared):
    counts = Counts.of(100, 80, 0.5).with_own({"auroc": 0.75}, {"auroc": defined})
    metrics = build_report(5, counts, Norms()).metrics
    assert (metrics.auroc, metrics.own.get("auroc")) == (shared, shared)


def test_protocol_1_gets_the_metrics_of_release_0_2():
    counts = Counts.of(10, 5, 1.0).with_own({"f1": 0.3})
    assert (counts.metrics().f1, counts.metrics().own) == (None, {"f1": 0.3})


@pytest.mark.parametrize(
    "value", [torch.tensor(0.5, requires_grad=True), torch.tensor([0.5]).bfloat16(), np.float32(0.5), np.array([0.5])]
)
def test_tensors_and_numpy_scalars_are_numbers(value):
    assert pooled(({"loss": value, "accuracy": value}, 10)).accuracy == 0.5


def test_sample_counts_may_be_tensors_but_not_fractions():
    assert to_count("samples", torch.tensor(7)) == to_count("samples", np.int64(7)) == 7
    with pytest.raises(OperatorError, match="samples"):
        to_count("samples", 0.8)


@pytest.mark.parametrize(
    "names",
    [("eval_loss", "eval_accuracy"), ("val/loss", "val_acc"), ("Loss", "acc"), ("val_loss_epoch", "val_acc_epoch")],
)
def test_usual_names_for_loss_and_accuracy_are_recognized(names):
    result = pooled((dict(zip((*names, "train_loss"), (2.0, 0.25, 1.0), strict=True)), 10))
    assert (result.loss, result.accuracy, result.own) == (2.0, 0.25, {"train loss": 1.0})


@pytest.mark.parametrize(
    ("metrics", "named"),
    [
        ({"dice": 0.5}, "loss"),
        ({"loss": 1, "accuracy": 85.0}, "accuracy"),
        ({"val_loss": torch.ones(3), "accuracy": 0.5}, "val_loss"),
        ({"dice": "high"}, "dice"),
    ],
)
def test_invalid_metrics_are_rejected_by_name(metrics, named):
    with pytest.raises((RemoteError, OperatorError), match=named):
        order_for(metrics)


@pytest.mark.parametrize("surplus", [{"f1": 85.0}, {"by_class": torch.ones(3)}, {"report": "good"}, {"nested": {}}])
def test_unusable_surplus_metric_is_left_out_and_named(surplus):
    metrics = {"loss": 1, "dice": 0.5, **surplus}
    assert pooled((metrics, 10)).own == {"dice": 0.5}
    [text] = convert_report(report(metrics), order_for(metrics)).left_out
    assert next(iter(surplus)) in text


def test_any_name_gets_a_valid_one_of_its_own_whatever_the_order():
    long = "a_very_long_name_of_a_dataset_{}_and_of_its_split_and_cosine_ndcg@10"
    names = [
        "a_b",
        "a b",
        "a:b",
        "recall@5",
        "accuracy (exact)",
        "Δloss",
        "准确率",
        "召回率",
        "",
        *map(long.format, "xy"),
    ]
    metrics = {"val_loss": 99, **{name: number for number, name in enumerate(names)}}
    result = pooled((metrics, 10), (dict(reversed(metrics.items())), 10))

    assert (result.loss, sorted(result.own.values())) == (99, list(range(len(names))))
    assert result.own["recall at 5"] == names.index("recall@5")
    msgspec.convert(list(result.own), MetricNames)


def test_study_shares_the_watched_metric_and_the_first_others_and_names_the_rest():
    metrics = {"loss": 1, **{f"{'m' * 36}_{number:03}": number for number in range(100)}}
    names = [name.replace("_", " ") for name in metrics][1:]
    order = order_for(metrics, watch=names[-1], better="higher")
    counts = shared_counts(order, dict(reversed(metrics.items())))

    assert list(counts.metrics(by_class=True).own) == [*names[:63], names[-1]]
    [text] = convert_report(report(metrics), order).left_out
    assert [name for name in names if name in text] == names[63:-1]

    site_report = build_report(5, counts, Norms(), watch=names[-1])
    assert list(site_report.metrics.own) == [*names[:15], names[-1]]
    assert is_permitted(site_report, SHARED)
    assert 40 * len(msgspec.msgpack.encode(site_report)) < MAX_ENTRY_BYTES / 4


def test_accuracy_of_zero_differs_from_no_accuracy():
    assert pooled(({"loss": 1, "accuracy": 0}, 10)).has_accuracy
    assert not pooled(({"loss": 1}, 10)).has_accuracy


def test_accuracy_that_only_some_sites_report_is_never_diluted():
    with_accuracy, without = ({"loss": 1, "accuracy": 0.8}, 10), ({"loss": 1}, 10)
    assert pooled(with_accuracy, without).accuracy == 0.8
    assert not pooled(without, with_accuracy).has_accuracy
    for initial, other in ((with_accuracy, without), (without, with_accuracy)):
        converted = convert_report(report(*other), order_for(initial[0]))
        [warning] = converted.warnings + converted.left_out
        assert "accuracy" in warning


def test_custom_metric_is_averaged_over_the_sites_that_define_it():
    sites = [({"loss": 1, **metrics}, 10) for metrics in ({"dice": 0.4}, {"dice": math.nan}, {"iou": 0.9})]
    assert pooled(*sites).own == {"dice": 0.4}
    [warning] = convert_report(report(*sites[2]), order_for(sites[0][0])).left_out
    assert "iou" in warning


def test_prefixed_f1_is_the_built_in_metric():
    assert pooled(({"eval_loss": 1, "eval_f1": 0.5}, 10)).f1 == 0.5


def test_accuracy_alone_gives_the_error_rate_as_loss():
    assert pooled(({"accuracy": 0.9}, 10), ({"val_acc": 0.5}, 30)).loss == pytest.approx(0.4)
    assert pooled(({"accuracy": math.nan}, 10)).loss > 1e14
    assert convert_report(report({"accuracy": 0.9}), order_for({"accuracy": 0.9})).warnings


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_diverged_model_has_the_worst_loss(loss):
    assert pooled(({"loss": 1, "accuracy": 1}, 10), ({"loss": loss, "accuracy": math.nan}, 10)).loss > 1e14


@pytest.mark.parametrize(
    ("privacy", "samples", "shared"), [(HIDDEN, 100, 96), (HIDDEN, 11, 0), (SHARED, 11, 11), (SHARED, 9, 0)]
)
def test_shared_sample_count_is_rounded_and_has_a_minimum(privacy, samples, shared):
    metrics = {"loss": 1, "accuracy": 0.5, "dice": 0.5}
    order = order_for(metrics, privacy)
    converted, empty = convert_report(report(metrics, samples), order), Counts.empty_for(order)
    counts = empty.decode_like(converted.counts)
    assert {counts.cases, *counts.defined.values()} == {shared}
    assert empty.decode_like(converted.private_counts).cases == samples - shared
    assert (counts == empty) == bool(converted.warnings) == (not shared)


def test_custom_metrics_are_not_shared_with_differential_privacy():
    assert pooled(({"loss": 1, "dice": 0.5}, 100), privacy=Privacy("sum", epsilon=1.0)).own == {}


def test_site_that_submits_counts_joins_a_study_with_reported_metrics():
    order = order_for({"loss": 1, "accuracy": 0.5, "dice": 0.5})
    assert without_internal_metrics(order.metrics) == ("dice",)
    content = complete_counts(Counts.of(20, 15, 2.0).with_own({"dice": 0.25}).encode(), order)
    result = Counts.empty_for(order).decode_like(content).metrics(by_class=True)
    assert (result.accuracy, result.loss, result.own) == (0.75, 2.0, {"dice": 0.25})


@pytest.mark.parametrize(
    ("name", "watch", "better", "loss"),
    [
        ("mean_dice", "mean dice", "higher", -0.8),
        ("hausdorff", "hausdorff", "lower", 0.8),
        ("average_precision", "average_precision", msgspec.UNSET, -0.8),
    ],
)
def test_monitored_metric_alone_is_accepted_and_the_loss_ranks_models_like_it(name, watch, better, loss):
    order = order_for({name: 0.1}, watch=watch, better=better)
    metrics = shared_counts(order, {name: 0.8}).metrics(by_class=True)
    assert order.study.rounds.monitored_metric.get_value(metrics) == pytest.approx(0.8)
    assert (metrics.loss, metrics.has_accuracy) == (pytest.approx(loss), False)
    undefined = convert_report(report({name: math.nan}), order)
    assert (undefined.counts, len(undefined.warnings)) == (b"", 1)


def test_metric_alone_is_refused_unless_it_is_monitored():
    with pytest.raises(RemoteError, match=r"rounds\.watch"):
        order_for({"dice": 0.5}, watch="iou", better="higher")
