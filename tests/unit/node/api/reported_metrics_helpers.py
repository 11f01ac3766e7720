"""What ``test_reported_metrics.py`` shares with other tests."""

import msgspec

from appliance.aggregation.counts import Counts
from appliance.node.api.reported_metrics import MetricsReport, convert_report, declared_metrics
from appliance.protocol.settings import Privacy, Rounds
from appliance.protocol.study import Study
from appliance.site.payloads import encode_metrics
from appliance.site.work_orders import WorkOrder

SHARED, HIDDEN = Privacy("sum", site_metrics="shared"), Privacy("sum")


def report(metrics, samples=100):
    return msgspec.json.decode(encode_metrics(metrics, samples), type=MetricsReport)


def order_for(initial_metrics, privacy=SHARED, **rounds):
    study = Study("s", privacy=privacy, rounds=Rounds(**rounds))
    metrics = declared_metrics(report(initial_metrics), WorkOrder("first", 1, None, study))
    return WorkOrder("train", 1, None, study, metrics=metrics)


def shared_counts(order, metrics, samples=100):
    empty = Counts.empty_for(order)
    return empty.decode_like(convert_report(report(metrics, samples), order).counts or empty.encode())
