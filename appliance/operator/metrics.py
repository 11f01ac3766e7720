"""Prometheus metrics of a node, computed from its status on every scrape."""

import shutil
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import get_args

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from appliance.operator.backend import NodeBackend
from appliance.operator.cluster_health import votes
from appliance.operator.host_diagnostics import clocks
from appliance.operator.views import StudyStanding


class _NodeCollector(Collector):
    def __init__(self, node: NodeBackend, state: Path) -> None:
        self._node = node
        self._status = node.status()
        self._state = state

    def collect(self) -> Iterator[Metric]:
        yield from self._cluster()
        yield from self._rounds()
        yield from self._machine()

    def _cluster(self) -> Iterator[Metric]:
        status = self._status
        up = {peer: float(state == "up") for peer, state in status.peers.items()}
        yield _gauge("ready", "1 if the node is the leader or follows one", float(status.ready))
        yield _gauge("leader", "1 if the node is the leader", float(status.role == "leader"))
        yield _gauge("term", "Current Raft term", status.term)
        yield _gauge("period_left_seconds", "Time until this leader resigns", status.period_left_s)
        yield _gauges("peer_up", "1 if a consensus message was recently received from the peer", "peer", up)
        spare = "Number of further member failures tolerated without losing quorum"
        yield _gauge("spare_members", spare, max(0, votes(status).spare))
        found = clocks(status)
        wrong = {node: abs(found.wrong.get(node, 0.0)) for node in found.off_s}
        yield _gauges("clock_wrong_seconds", "Clock skew relative to the majority; 0 within tolerance", "node", wrong)
        yield _counters("turns", "Number of times each node was elected leader", "node", status.turns)
        lost, refused = status.network.messages_lost, status.network.datagrams_refused
        yield _counters("mesh_messages_lost", "Mesh messages dropped since startup", "peer", lost)
        yield _counters("consensus_datagrams_refused", "Consensus messages rejected since startup", "peer", refused)

    def _rounds(self) -> Iterator[Metric]:
        status, lineage = self._status, self._node.lineage(newest=1)
        missing = {site: float(status.nodes[site].state == "missing") for site in status.sites}
        waiting: dict[str, float] = {wait.who: wait.since_s for wait in status.waiting}
        states = Counter(study.state for study in status.studies)
        counts = {state: float(states[state]) for state in get_args(StudyStanding)}
        trained = {status.study: 1.0} if status.study else {}
        yield _gauges("studies", "Number of studies in each state", "state", counts)
        spent = {study.name: study.epsilon for study in status.studies if study.epsilon is not None}
        yield _gauges("study_epsilon", "Largest differential privacy budget spent by any site", "study", spent)
        yield _gauges("study_info", "Study that the model and evaluation metrics refer to", "study", trained)
        yield _gauge("round", "Current round, or the next one if none is open", status.round)
        overdue = "Time for which a new global model has been overdue"
        yield _gauge("overdue_seconds", overdue, status.overdue_s)
        yield _gauges("site_missing", "1 if the site is expected to participate but does not", "site", missing)
        yield _gauges("waiting_seconds", "Time that each component of the node has been waiting", "who", waiting)
        if lineage:
            last = lineage[-1]
            yield _gauge("model_version", "Version of the latest global model", last.version)
            went_back = float(last.rolled_back_to is not None)
            yield _gauge("went_back", "1 if the latest version is a rollback", went_back)
            yield _gauge("last_commit_timestamp_seconds", "Commit time of the latest model", last.committed_at)
            yield _gauge("last_round_duration_seconds", "Time from round start to model proposal", last.duration_s)
            yield _gauge("last_round_updates", "Number of updates aggregated into the latest model", last.updates)
            yield _gauge("last_round_members", "Number of cluster members in the last round", last.members)
        if status.judged is not None:
            judged = status.judged.metrics
            yield _gauge("judged_version", "Latest evaluated model version", status.judged.version)
            yield _gauge("judged_samples", "Number of validation samples across the evaluating sites", judged.samples)
            accuracy = judged.accuracy if judged.has_accuracy else None
            yield _gauge("judged_accuracy_ratio", "Validation accuracy", accuracy)
            yield _gauge("judged_loss", "Mean validation loss per sample", judged.loss)
            yield _gauge("judged_f1_ratio", "F1 score", judged.f1)
            yield _gauge("judged_auroc_ratio", "Area under the ROC curve", judged.auroc)
            yield _gauge("judged_average_precision_ratio", "Average precision", judged.average_precision)
            yield _gauge("judged_calibration_error_ratio", "Expected calibration error", judged.calibration_error)
            yield _gauges("judged_own", "Mean of each custom metric defined by the task", "metric", judged.own)

    def _machine(self) -> Iterator[Metric]:
        status, disk = self._status, shutil.disk_usage(self._state)
        faults = {fault.partition(":")[0]: 1.0 for fault in status.faults}
        ends = {"node": status.certificate.expires_at, "authority": status.certificate.authority_expires_at}
        yield _gauges("build_info", "Running software version", "version", {status.version: 1.0})
        yield _gauges("fault", "1 for each component of the node that has a fault", "part", faults)
        yield _gauges("certificate_expires_timestamp_seconds", "Expiry time of each certificate", "certificate", ends)
        yield _gauge("state_free_bytes", "Free space on the file system of the state directory", disk.free)
        yield _gauge("state_size_bytes", "Size of the file system of the state directory", disk.total)
        yield _gauge("reply_keys_ready", "Number of pre-generated RSA reply keys", status.reply_keys_ready)


def _gauge(name: str, text: str, value: float | None) -> Metric:
    """Return a gauge, which has no sample if ``value`` is None."""
    return GaugeMetricFamily(f"p2pfl_{name}", text, value=value)


def _gauges(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(f"p2pfl_{name}", text, labels=[label])
    for key, value in sorted(values.items()):
        family.add_metric([key], value)
    return family


def _counters(name: str, text: str, label: str, values: Mapping[str, int]) -> Metric:
    family = CounterMetricFamily(f"p2pfl_{name}", text, labels=[label])
    for key, value in sorted(values.items()):
        family.add_metric([key], value)
    return family


def exposition(node: NodeBackend, state: Path) -> bytes:
    """Return the metrics in the Prometheus text format.

    Args:
        state: the node's state directory, for the disk space metrics.
    """
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_NodeCollector(node, state))
    ProcessCollector(registry=registry)
    return generate_latest(registry)
