"""A site shares of training alone only what the rules of its reports allow."""

import numpy as np
import pytest

from appliance.aggregation.counts import Counts
from appliance.aggregation.script_metadata import ScriptMetadata
from appliance.protocol.settings import Rounds
from appliance.protocol.study import Study
from appliance.simulation.alone import LocalOnlyResult
from appliance.simulation.alone_on_node.sharing import select_shared
from appliance.site.alone_orders import AloneOrder

STUDY = Study(name="s", rounds=Rounds(watch="f1"))
ORDER = AloneOrder(ending=STUDY.digest, study=STUDY, started_at=0.0, site="a", rounds=1)


def share(non_events, events, *, has_small_class=False):
    targets = np.repeat([0, 1], [non_events, events])
    logits = np.eye(2)[targets] + np.random.default_rng(0).normal(size=(len(targets), 2))
    counts = Counts.of_classes(logits, targets, int((logits.argmax(1) == targets).sum()), 0.5)
    result = LocalOnlyResult(metrics=counts.metrics(by_class=True), shared=counts)
    return select_shared(
        ORDER, result, ScriptMetadata(), has_repeated_persons=False, has_small_class=has_small_class
    ).record


def test_site_with_large_classes_shares_all_four_metrics_and_its_events():
    record = share(30, 10)

    assert (record.samples, record.events) == (40, 10)
    assert None not in (record.alone.watched, record.alone.accuracy, record.alone.auroc, record.alone.loss)


@pytest.mark.parametrize(("events", "has_few_persons"), [(9, False), (20, True)])
def test_small_class_withholds_the_events_and_each_metric_that_depends_on_them(events, has_few_persons):
    record = share(30, events, has_small_class=has_few_persons)

    assert (record.events, record.alone.auroc, record.alone.watched) == (None, None, None)
    assert record.alone.loss == pytest.approx(0.5)


def test_site_with_too_few_samples_shares_not_even_their_number():
    record = share(5, 4)

    assert (record.state, record.samples, record.alone) == ("few samples", 0, None)
