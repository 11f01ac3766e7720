"""Summed evaluation statistics give the metrics that scikit-learn computes on the pooled rows."""

import functools
import operator
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from numpy.typing import NDArray
from sklearn.metrics import average_precision_score, f1_score, log_loss, roc_auc_score

from appliance.aggregation.counts import MAX_EVALUATED_SAMPLES, Counts
from appliance.common.errors import RemoteError
from appliance.protocol.model_metadata import MAX_LOSS, Metrics

SITES = 5
Predictions = tuple[NDArray[np.float32], NDArray[np.int64]]
"""Logits [samples, classes] and the true classes."""


def encoded_length(classes):
    return len(Counts.none(classes).encode())


def site_statistics(logits: NDArray[np.float32], targets: NDArray[np.int64]) -> Counts:
    """Return one site's evaluation statistics, as a trainer computes them."""
    correct = int((logits.argmax(1) == targets).sum())
    return Counts.of_classes(
        logits, targets, correct, log_loss(targets, softmax(logits), labels=range(logits.shape[1]))
    )


def pooled_metrics(logits: NDArray[np.float32], targets: NDArray[np.int64]) -> Metrics:
    """Return the metrics of the statistics summed over all sites; the first site has half of the samples."""
    cuts = len(targets) // 2 + np.arange(SITES - 1) * (len(targets) // 10)
    parts = zip(np.split(logits, cuts), np.split(targets, cuts), strict=True)
    metrics = functools.reduce(operator.add, (site_statistics(*part) for part in parts)).metrics()
    assert metrics is not None
    return metrics


def softmax(logits: NDArray[np.float32]) -> NDArray[np.float64]:
    powers = np.exp(logits - logits.max(1, keepdims=True).astype(np.float64))
    probabilities: NDArray[np.float64] = powers / powers.sum(1, keepdims=True)
    return probabilities


def calibration_error(logits: NDArray[np.float32], targets: NDArray[np.int64]) -> float:
    """Return the expected calibration error (Guo et al. 2017, "On Calibration of Modern Neural Networks", eq. 3)."""
    confidence, correct = softmax(logits).max(1), logits.argmax(1) == targets
    level = np.minimum((confidence * 10).astype(int), 9)
    gaps = (abs(confidence[level == at].sum() - correct[level == at].sum()) for at in range(10))
    return float(sum(gaps)) / len(targets)


def random_predictions(
    classes: int, samples: int, *, scale: float = 1.0, margin: float = 2.0, seed: int = 0
) -> Predictions:
    """Return synthetic predictions.

    ``margin`` is added to the true class's logit. ``scale``: 0.05 is an untrained network, 30 an overconfident one.
    """
    rng = np.random.default_rng(seed)
    targets = rng.integers(0, classes, samples)
    logits = rng.standard_normal((samples, classes))
    logits[np.arange(samples), targets] += margin
    return (logits * scale).astype(np.float32), targets


def imbalanced_predictions(positive_rate: float, samples: int, *, scale: float = 1.0, seed: int = 0) -> Predictions:
    """Return predictions that are calibrated for a rare positive class."""
    rng = np.random.default_rng(seed)
    targets = (rng.random(samples) < positive_rate).astype(np.int64)
    odds = 3 * (rng.standard_normal(samples) + 3 * targets) - 4.5 + np.log(positive_rate / (1 - positive_rate))
    return np.stack([np.zeros(samples), odds * scale], 1).astype(np.float32), targets


def tied_predictions(scores: int, seed: int = 0) -> Predictions:
    """Return predictions with only ``scores`` distinct scores, as for a table with few values; 1 is a constant."""
    rng = np.random.default_rng(seed)
    value = rng.integers(0, scores, 20_000)
    targets = (rng.random(20_000) < 0.05 + 0.5 * value / scores).astype(np.int64)
    return np.stack([np.zeros(20_000), value * 0.7 - 2], 1).astype(np.float32), targets


@pytest.mark.slow
@pytest.mark.parametrize(
    "cases",
    [
        pytest.param(random_predictions(2, 20_000), id="two classes"),
        pytest.param(random_predictions(2, 20_000, scale=0.05), id="two classes, untrained network"),
        pytest.param(random_predictions(2, 20_000, scale=30), id="two classes, overconfident"),
        pytest.param(random_predictions(2, 20_000, scale=1e5), id="two classes, probabilities of 0 and 1"),
        pytest.param(random_predictions(3, 5_000), id="three classes"),
        pytest.param(random_predictions(10, 10_000, margin=6), id="ten classes, good network"),
        pytest.param(random_predictions(10, 10_000, scale=0.05, margin=0.5), id="ten classes, untrained network"),
        pytest.param(random_predictions(10, 10_000, scale=30), id="ten classes, overconfident"),
        pytest.param(random_predictions(30, 5_000), id="thirty classes"),
        pytest.param(imbalanced_predictions(0.002, 50_000), id="rare positives"),
        pytest.param(imbalanced_predictions(0.002, 50_000, scale=100), id="rare positives, overconfident"),
        pytest.param(imbalanced_predictions(0.02, 10_000), id="few positives"),
        pytest.param(tied_predictions(1), id="one score"),
        pytest.param(tied_predictions(4), id="four scores"),
        pytest.param(tied_predictions(40), id="forty scores"),
    ],
)
def test_summed_statistics_match_sklearn_on_pooled_rows(cases: Predictions) -> None:
    logits, targets = cases
    classes, metrics = logits.shape[1], pooled_metrics(*cases)
    one_hot = np.eye(classes, dtype=int)[targets]
    # scikit-learn gets log-odds: probabilities near 1 would be equal once they are rounded.
    wide = logits.astype(np.float64)
    odds = [wide[:, at] - np.logaddexp.reduce(np.delete(wide, at, 1), axis=1) for at in range(classes)]
    scored_classes = slice(1, None) if classes == 2 else slice(None)
    scores = np.stack(odds, 1)
    average = "binary" if classes == 2 else "macro"
    assert metrics.samples == len(targets)
    assert metrics.accuracy == (logits.argmax(1) == targets).mean()
    assert metrics.loss == pytest.approx(log_loss(targets, softmax(logits)), abs=1e-6)
    assert metrics.f1 == pytest.approx(f1_score(targets, logits.argmax(1), average=average, zero_division=0.0))
    assert metrics.auroc == pytest.approx(
        roc_auc_score(one_hot[:, scored_classes], scores[:, scored_classes]), abs=1e-3
    )
    assert metrics.average_precision == pytest.approx(
        average_precision_score(one_hot[:, scored_classes], scores[:, scored_classes]), abs=1e-3
    )
    assert metrics.calibration_error == pytest.approx(calibration_error(logits, targets), abs=1e-3)


def test_metrics_are_none_without_samples_or_with_empty_class() -> None:
    assert Counts.none(2).metrics() is None
    assert Counts.none(2).decode_like(Counts.none(2).encode()) == Counts.none(2), "sent by a site with too few samples"
    assert Counts.of(4, 3, -0.5).metrics() == Metrics(0.75, -0.5, 4)
    assert Counts.none(0, ["euros"]).metrics() is None
    logits, targets = random_predictions(3, 50)
    metrics = site_statistics(logits, np.minimum(targets, 1)).metrics()
    assert metrics is not None
    assert metrics.f1 is metrics.auroc is metrics.average_precision is None, "the third class has no samples"
    assert metrics.calibration_error is not None


def test_custom_metrics_are_sample_weighted_means_over_sites() -> None:
    names = ("error in euros", "late")
    sites = [
        Counts.of(cases, 0, 1.0).with_own({names[0]: mean, names[1]: 0.25}) for cases, mean in ((10, 5.0), (30, 9))
    ]
    sites.append(Counts.none(0, names))
    total = sum((Counts.none(0, names).decode_like(site.encode()) for site in sites), start=Counts.none(0, names))
    assert total.metrics() == Metrics(0.0, 1.0, 40, own={"error in euros": 8.0, "late": 0.25})
    with pytest.raises(RemoteError, match="length"):
        Counts.none(0, names[:1]).decode_like(sites[0].encode())
    with pytest.raises(ValueError, match="with the metrics"):
        sites[0] + Counts.none(0)


def test_custom_metric_ignores_rows_where_it_is_undefined() -> None:
    """For example, the Dice score of an image without a lesion. A site may have only such images."""
    sites = [
        Counts.of(cases, 0, 1.0).with_own({"dice": mean}, {"dice": defined})
        for cases, mean, defined in ((10, 0.5, 10), (90, 0.9, 30), (50, 0.0, 0))
    ]
    total = sum((Counts.none(0, ["dice"]).decode_like(site.encode()) for site in sites), start=Counts.none(0, ["dice"]))
    assert total.metrics() == Metrics(0.0, 1.0, 150, own={"dice": 0.8})
    assert Counts.none(0, ["dice"]).decode_like(sites[2].encode()).metrics() == Metrics(0.0, 1.0, 50)


def test_statistics_in_first_release_format_are_parsed() -> None:
    """That format has no count of rows for which a metric is defined, so all rows count."""
    site = Counts.of(10, 0, 1.0).with_own({"euros": 5.0})
    assert Counts.none(0, ["euros"]).decode_like(site.encode()[:-8]) == site


def test_custom_metric_above_loss_limit_is_rejected() -> None:
    valid = Counts.of(3, 0, 1.0).with_own({"euros": float("nan")})
    assert Counts.none(0, ["euros"]).decode_like(valid.encode()) == valid
    with pytest.raises(RemoteError, match="inconsistent"):
        Counts.none(0, ["euros"]).decode_like(replace(valid, own={"euros": valid.own["euros"] + 1}).encode())


def test_non_finite_loss_is_clamped_to_limit() -> None:
    for loss, expected in ((float("nan"), MAX_LOSS), (float("inf"), MAX_LOSS), (float("-inf"), -MAX_LOSS)):
        metrics = Counts.of(3, 0, loss).metrics()
        assert metrics is not None
        assert metrics.loss == expected


@st.composite
def random_statistics(draw: st.DrawFn, classes: int) -> Counts:
    samples = draw(st.integers(1, 30))
    if not classes:
        return Counts.of(samples, draw(st.integers(0, samples)), draw(st.floats()))
    logits = draw(arrays(np.float32, (samples, classes), elements=st.floats(width=32)))
    targets = draw(arrays(np.int64, samples, elements=st.integers(0, classes - 1)))
    return Counts.of_classes(logits, targets, draw(st.integers(0, samples)), draw(st.floats()))


CLASSES = st.sampled_from([0, 2, 3, 10, 101])


@given(CLASSES.flatmap(lambda classes: st.tuples(*[random_statistics(classes)] * 3)))
def test_addition_is_commutative_and_associative(each: tuple[Counts, Counts, Counts]) -> None:
    one, two, three = each
    assert one + two == two + one
    assert (one + two) + three == one + (two + three)
    assert one + Counts.none(one.classes) == one
    assert (one + two + three).cases == one.cases + two.cases + three.cases


@given(CLASSES.flatmap(random_statistics))
def test_statistics_of_any_logits_round_trip_and_give_valid_metrics(counts: Counts) -> None:
    content = counts.encode()
    assert len(content) == encoded_length(counts.classes)
    assert Counts.none(counts.classes).decode_like(content) == counts
    metrics = counts.metrics()
    assert metrics is not None
    shares = (metrics.accuracy, metrics.f1, metrics.auroc, metrics.average_precision, metrics.calibration_error)
    assert all(share is None or 0 <= share <= 1 for share in shares)


def test_adding_statistics_with_different_class_counts_raises() -> None:
    with pytest.raises(ValueError, match=r"counts of 2 .*3 classes"):
        Counts.none(2) + Counts.none(3)


def test_encoded_length_is_small_and_equal_for_all_sites() -> None:
    assert encoded_length(0) < 100
    assert encoded_length(2) < 40 * 1024
    assert encoded_length(10) < 0.03 * 1_600_000
    assert max(encoded_length(classes) for classes in (20, 50, 100, 101, 1000)) < 160 * 1024
    assert len(Counts.none(10).encode()) == len(site_statistics(*random_predictions(10, 500)).encode())


VALID = site_statistics(*random_predictions(3, 300))


def test_parse_rejects_wrong_length() -> None:
    content = VALID.encode()
    for length in (*range(0, len(content), 97), len(content) - 1):
        with pytest.raises(RemoteError, match="length"):
            Counts.none(3).decode_like(content[:length])
    with pytest.raises(RemoteError, match="length"):
        Counts.none(3).decode_like(content + b"\0")
    with pytest.raises(RemoteError, match="length"):
        Counts.none(2).decode_like(content)


def with_fields(**fields: object) -> Counts:
    names = ("cases", "right", "loss", "answers", "levels", "histograms")
    return Counts(**{name: fields.get(name, getattr(VALID, name)) for name in names})  # type: ignore[arg-type]


def with_offset(name: str, index: tuple[int, ...], add: int) -> Counts:
    array = getattr(VALID, name).copy()
    array[index] += add
    return with_fields(**{name: array})


@pytest.mark.parametrize(
    ("counts", "reason"),
    [
        (with_fields(cases=301), "by class"),
        (with_fields(right=301), "and loss"),
        (with_fields(loss=301 * MAX_LOSS * 10**6), "and loss"),
        (with_fields(loss=-301 * MAX_LOSS * 10**6), "and loss"),
        (with_offset("answers", (0, 0), 300), "by class"),
        (with_offset("answers", (1, 0), 1), "by class"),
        (with_offset("answers", (2, 0), -1), "by class"),
        (with_offset("levels", (0, 9), 10**8), ": confidence"),
        (with_offset("levels", (0, 9), -(10**7)), ": confidence"),
        (with_offset("levels", (1, 9), -1), "by confidence"),
        (with_offset("levels", (2, 9), 1), "by confidence"),
        (with_offset("histograms", (2, 0, 5), 1), "by score"),
        (with_offset("histograms", (0, 1, 0), 1), "by score"),
    ],
)
def test_parse_rejects_inconsistent_statistics(counts: Counts, reason: str) -> None:
    with pytest.raises(RemoteError, match=f"inconsistent.*{reason}$"):
        Counts.none(3).decode_like(counts.encode())


def test_negative_and_oversized_counts_are_rejected() -> None:
    with pytest.raises(RemoteError, match="too large"):
        Counts.none(3).decode_like(with_offset("answers", (0, 0), -1000).encode())
    with pytest.raises(ValueError, match="too many"):
        with_fields(cases=MAX_EVALUATED_SAMPLES + 1).encode()


@given(st.data())
def test_corrupted_bytes_are_rejected_or_parse_to_valid_statistics(data: st.DataObject) -> None:
    content = bytearray(VALID.encode())
    indices = st.integers(0, len(content) - 1) | st.integers(0, 16 + 8 * 41 - 1)
    for index in data.draw(st.lists(indices, min_size=1, max_size=4)):
        content[index] = data.draw(st.integers(0, 255))
    try:
        counts = Counts.none(3).decode_like(bytes(content))
    except RemoteError:
        return
    assert counts.encode() == content
    assert (counts + VALID).metrics() is not None


def test_sum_of_100000_maximal_reports_does_not_overflow() -> None:
    logit = np.full(MAX_EVALUATED_SAMPLES // 100_000, 1e30, np.float32)
    small = Counts.of_classes(np.stack([-logit, logit], 1), np.ones(len(logit), np.int64), len(logit), float("inf"))
    largest = functools.reduce(lambda counts, _: _times(counts, 10), range(5), small)
    assert Counts.none(2).decode_like(largest.encode()).cases == MAX_EVALUATED_SAMPLES
    total = functools.reduce(lambda counts, _: _times(counts, 10), range(5), largest)
    metrics = total.metrics()
    assert metrics is not None
    assert (metrics.samples, metrics.accuracy, metrics.loss) == (MAX_EVALUATED_SAMPLES * 100_000, 1.0, MAX_LOSS)
    assert metrics.calibration_error == 0.0


def _times(counts: Counts, times: int) -> Counts:
    add: Callable[[Counts, Counts], Counts] = operator.add
    return functools.reduce(add, [counts] * times)
