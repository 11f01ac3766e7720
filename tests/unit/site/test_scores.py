"""A script's scores become a classifier's evaluation statistics at its node."""

import msgspec
import numpy as np
import pytest
from sklearn.metrics import log_loss, roc_auc_score

from appliance.aggregation.counts import Counts
from appliance.common.errors import OperatorError
from appliance.node.api.reported_metrics import MetricsReport, convert_report, declared_metrics
from appliance.protocol.settings import Privacy
from appliance.protocol.study import Study
from appliance.site.payloads import encode_metrics
from appliance.site.score_arrays import find_arrays, read_scores
from appliance.site.work_orders import WorkOrder

SAMPLES = 100
SHARED = Privacy(exchange="sum", site_metrics="shared")
LOGITS = np.random.default_rng(0).normal(size=(SAMPLES, 3))
CLASSES = (LOGITS + np.random.default_rng(1).normal(size=LOGITS.shape)).argmax(1)
SOFTMAX = np.exp(LOGITS) / np.exp(LOGITS).sum(1, keepdims=True)
SIGMOID = 1 / (1 + np.exp(-LOGITS))
LABELS = np.column_stack([CLASSES == 0, CLASSES != 2, CLASSES == 2])


def read(**returned):
    return read_scores(find_arrays(returned, SAMPLES))


def convert(scores, own=None, privacy=SHARED):
    """Return the shared and the kept statistics."""
    report = msgspec.json.decode(encode_metrics(own or {}, 0, scores.report(privacy)), type=MetricsReport)
    order = WorkOrder("train", 1, None, Study("s", privacy=privacy), classes=scores.classes)
    order = msgspec.structs.replace(
        order, metrics=declared_metrics(report, order), is_multi_label=scores.is_multi_label
    )
    converted = convert_report(report, order)
    return [Counts.empty_for(order).decode_like(part) for part in (converted.counts, converted.private_counts)]


@pytest.mark.parametrize(
    ("name", "values", "targets", "probabilities"),
    [
        ("logits", LOGITS, CLASSES, SOFTMAX),
        ("probabilities", SOFTMAX.tolist(), CLASSES.tolist(), SOFTMAX),
        ("logits", LOGITS[:, :1], LABELS[:, :1], SIGMOID[:, 0]),
        ("probabilities", SIGMOID[:, 0], LABELS[:, 0].astype(float), SIGMOID[:, 0]),
        ("logits", LOGITS, LABELS, SIGMOID),
        ("probabilities", SIGMOID, LABELS, SIGMOID),
    ],
)
def test_metrics_equal_those_of_scikit_learn(name, values, targets, probabilities):
    shared, _ = convert(read(**{name: values, "targets": targets}))

    targets = np.squeeze(targets)
    assert shared.metrics().auroc == pytest.approx(roc_auc_score(targets, probabilities, multi_class="ovr"), abs=0.001)
    if targets.ndim == 2:
        targets, probabilities = targets.ravel(), probabilities.ravel()
    assert shared.metrics().loss == pytest.approx(log_loss(targets, probabilities), abs=1e-5)


@pytest.mark.parametrize(
    ("returned", "cause"),
    [
        ({"logits": LOGITS}, "need targets"),
        ({"logits": LOGITS, "probabilities": SOFTMAX, "targets": CLASSES}, "either"),
        ({"logits": LOGITS[1:], "targets": CLASSES[1:]}, "val_samples"),
        ({"logits": [LOGITS[:60], LOGITS[60:]], "targets": CLASSES}, "join"),
        ({"logits": LOGITS[:, :, None], "targets": CLASSES}, "logits has the shape"),
        ({"logits": CLASSES, "targets": CLASSES}, "predicted classes"),
        ({"logits": LOGITS, "targets": LABELS[:, :2]}, "targets has the shape"),
        ({"logits": LOGITS, "targets": CLASSES + 1}, "value 3"),
        ({"logits": LOGITS, "targets": CLASSES * np.nan}, "value nan"),
        ({"logits": LOGITS, "targets": CLASSES.astype(str)}, "targets has the type"),
        ({"probabilities": LOGITS, "targets": CLASSES}, "outside"),
        ({"probabilities": SIGMOID, "targets": CLASSES}, "softmax"),
        ({"logits": LOGITS, "targets": CLASSES, "persons": LOGITS}, "persons"),
    ],
)
def test_invalid_scores_are_rejected_with_their_cause(returned, cause):
    with pytest.raises(OperatorError, match=cause):
        read(**returned)


def test_number_under_the_name_of_an_array_stays_a_metric():
    assert not find_arrays({"targets": 5, "logits": np.array([0.5]), "persons": None}, SAMPLES)


def test_own_metrics_stand_beside_those_of_the_scores():
    shared, _ = convert(read(logits=LOGITS, targets=CLASSES), {"val_loss": 7, "val_auroc": 0.25, "dice": 0.5})

    assert shared.metrics().loss == 7
    assert shared.metrics().auroc > 0.5
    assert shared.metrics().own == {"script auroc": 0.25, "dice": 0.5}


def test_rounded_subset_has_the_same_classes_in_any_order_and_the_rest_is_kept():
    privacy = Privacy(exchange="sum")
    shared, kept = convert(read(logits=LOGITS, targets=CLASSES), privacy=privacy)
    reversed_, _ = convert(read(logits=LOGITS[::-1], targets=CLASSES[::-1]), privacy=privacy)

    assert (shared.cases, kept.cases) == (96, 4)
    assert shared.answers[2].tolist() == reversed_.answers[2].tolist()


@pytest.mark.parametrize(("persons", "is_shared"), [(9, False), (10, True)])
def test_minimum_counts_persons(persons, is_shared):
    names = [f"p{row % persons}" for row in range(SAMPLES)]
    shared, kept = convert(read(logits=LOGITS, targets=CLASSES, persons=names))

    assert (shared.cases, kept.cases) == ((SAMPLES, 0) if is_shared else (0, SAMPLES))


def test_minimum_counts_only_labelled_samples():
    shared, kept = convert(read(logits=LOGITS, targets=np.where(np.arange(SAMPLES) < 9, CLASSES, -100)))

    assert (shared.cases, kept.cases) == (0, 9)


def test_class_of_few_persons_withholds_the_scripts_own_auroc():
    scores = read(logits=LOGITS, targets=CLASSES, persons=np.where(CLASSES == 0, -1, np.arange(SAMPLES)))

    assert scores.report(SHARED).persons.has_small_class
    assert convert(scores, {"auroc": 0.7, "dice": 0.5})[0].metrics().own == {"dice": 0.5}


def test_scores_beyond_the_limit_are_refused_instead_of_losing_their_last_class(monkeypatch):
    monkeypatch.setattr("appliance.site.score_arrays.MAX_EVALUATED_SAMPLES", SAMPLES - 1)
    with pytest.raises(OperatorError, match="limit"):
        read(logits=LOGITS, targets=CLASSES)
