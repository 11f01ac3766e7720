"""Prometheus metrics of a node, computed from its status on every scrape."""

import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import get_args

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from appliance.node.api.node_interface import NodeBackend
from appliance.node.status.cluster_health import count_quorum
from appliance.node.status.formatting import SECONDS_PER_DAY
from appliance.node.status.host_diagnostics import compute_clock_skew
from appliance.protocol.guarantee import AS_REPORTED
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.studies import StudyPhase, StudyView


class _NodeCollector(Collector):
    def __init__(self, node: NodeBackend, state: Path) -> None:
        self._node = node
        self._status = node.status()
        self._state = state

    def collect(self) -> Iterator[Metric]:
        yield from self._cluster_metrics()
        yield from self._training_metrics()
        yield from self._transfer_metrics()
        yield from self._host_metrics()

    def _cluster_metrics(self) -> Iterator[Metric]:
        status = self._status
        up = {peer: float(state == "up") for peer, state in status.peers.items()}
        yield _gauge("ready", "1 if the node is the leader or follows one", float(status.ready))
        yield _gauge("leader", "1 if the node is the leader", float(status.role == "leader"))
        yield _gauge("term", "Current Raft term", status.term)
        yield _gauge("period_left_seconds", "Time until this leader resigns", status.period_left_s)
        yield _labelled_gauge("peer_up", "1 if a consensus message was recently received from the peer", "peer", up)
        spare_help = "Number of further member failures tolerated without losing quorum"
        yield _gauge("spare_members", spare_help, max(0, count_quorum(status).spare))
        skew = compute_clock_skew(status)
        offsets = {node: abs(skew.skewed.get(node, 0.0)) for node in skew.offsets_s}
        yield _labelled_gauge(
            "clock_wrong_seconds", "Clock skew relative to the majority; 0 within tolerance", "node", offsets
        )
        yield _labelled_counter("turns", "Number of times each node was elected leader", "node", status.turns)
        lost, rejected = status.network.messages_lost, status.network.datagrams_refused
        yield _labelled_counter("mesh_messages_lost", "Mesh messages dropped since startup", "peer", lost)
        yield _labelled_counter(
            "consensus_datagrams_refused", "Consensus messages rejected since startup", "peer", rejected
        )

    def _privacy_metrics(self) -> Iterator[Metric]:
        status = self._status
        epsilons = {study.name: study.epsilon for study in status.studies if study.epsilon is not None}
        reported = {study.name: float(bool(study.epsilon_note)) for study in status.studies if study.guarantee}
        caveat = f"; {AS_REPORTED} where p2pfl_epsilon_unverified is 1" if any(reported.values()) else ""
        reported_help = "Whether the study's epsilons may depend on a task that is not built in"
        yield _labelled_gauge("epsilon_unverified", reported_help, "study", reported)

        spent_help = "Largest part of the study's own privacy budget spent by any site"
        yield _labelled_gauge("study_epsilon", spent_help + caveat, "study", epsilons)

        guarantees = {study.name: study.guarantee.epsilon for study in status.studies if study.guarantee}
        bounds = {name: float("inf") if epsilon is None else epsilon for name, epsilon in guarantees.items()}
        bound_help = "Epsilon of the study's models, including earlier studies; +Inf if there is none or it is unknown"
        yield _labelled_gauge("model_epsilon", bound_help + caveat, "study", bounds)

    def _training_metrics(self) -> Iterator[Metric]:
        status, lineage = self._status, self._node.lineage(newest=1)
        missing = {site: float(status.nodes[site].state == "missing") for site in status.sites}
        waiting: dict[str, float] = {wait.who: wait.since_s for wait in status.waiting}
        states = Counter(study.state for study in status.studies)
        counts = {state: float(states[state]) for state in get_args(StudyPhase)}
        study_info = {status.study: 1.0} if status.study else {}
        yield _labelled_gauge("studies", "Number of studies in each state", "state", counts)
        yield from self._privacy_metrics()
        yield _labelled_gauge("study_info", "Study that the model and evaluation metrics refer to", "study", study_info)
        yield _gauge("round", "Current round, or the next one if none is open", status.round)
        rounds = {study.name: study.study_round for study in status.studies if study.study_round}
        yield _labelled_gauge("study_round", "Open or next training round of each study, from 1", "study", rounds)
        sums = {each.name: each.sums for each in status.studies if not each.kind.has_model and each.state != "finished"}
        yield _labelled_gauge("study_sums", "Committed sums of each unfinished analysis", "study", sums)
        overdue_help = "Time for which a new global model has been overdue"
        yield _gauge("overdue_seconds", overdue_help, status.overdue_s)
        yield _study_problem_gauge(status.problems)
        yield from _participation_gauges(status.studies)
        yield _labelled_gauge("site_missing", "1 if the site is expected to participate but does not", "site", missing)
        yield _labelled_gauge(
            "waiting_seconds", "Time that each component of the node has been waiting", "who", waiting
        )
        if lineage:
            last = lineage[-1]
            yield _gauge("model_version", "Version of the latest global model", last.version)
            rolled_back = float(last.rolled_back_to is not None)
            yield _gauge("went_back", "1 if the latest version is a rollback", rolled_back)
            yield _gauge("last_commit_timestamp_seconds", "Commit time of the latest model", last.committed_at)
            yield _gauge("last_round_duration_seconds", "Time from round start to model proposal", last.duration_s)
            yield _gauge("last_round_training_seconds", "Time until the last site had trained", last.training_s)
            yield _gauge("last_round_transfer_seconds", "Time to deliver and aggregate the updates", last.transfer_s)
            yield _gauge("last_round_waiting_seconds", "Time spent on late sites and on retries", last.waiting_s)
            yield _gauge("last_round_updates", "Number of updates aggregated into the latest model", last.updates)
            yield _gauge("last_round_members", "Number of cluster members in the last round", last.members)
        if status.judged is not None:
            evaluation = status.judged.metrics
            yield _gauge("judged_version", "Latest evaluated model version", status.judged.version)
            yield _gauge(
                "judged_samples", "Number of validation samples across the evaluating sites", evaluation.samples
            )
            accuracy = evaluation.accuracy if evaluation.has_accuracy else None
            yield _gauge("judged_accuracy_ratio", "Validation accuracy", accuracy)
            yield _gauge("judged_loss", "Mean validation loss per sample", evaluation.loss)
            yield _labelled_gauge("evaluation_margin", "99 % margin of the DP noise", "metric", status.judged.margins)
            yield _gauge("judged_f1_ratio", "F1 score", evaluation.f1)
            yield _gauge("judged_auroc_ratio", "Area under the ROC curve", evaluation.auroc)
            yield _gauge("judged_average_precision_ratio", "Average precision", evaluation.average_precision)
            yield _gauge("judged_calibration_error_ratio", "Expected calibration error", evaluation.calibration_error)
            yield _labelled_gauge(
                "judged_own", "Mean of each custom metric defined by the task", "metric", evaluation.own
            )

    def _transfer_metrics(self) -> Iterator[Metric]:
        network = self._status.network
        yield _labelled_counter("received_bytes", "Model data received from each peer", "peer", network.bytes_received)
        yield _labelled_counter("sent_bytes", "Model data sent to each peer", "peer", network.bytes_sent)
        transfers = {node: view.transfer for node, view in self._status.nodes.items() if view.transfer is not None}
        for name, help_text, field in (
            ("transfer_done_bytes", "Part of its current transfers that each site has received", "done"),
            ("transfer_size_bytes", "Size of each site's current transfers", "total"),
            ("transfer_bytes_per_second", "Rate at which each site is receiving", "bytes_per_s"),
            ("transfer_left_seconds", "Estimated time until each site's transfers end", "left_s"),
        ):
            values = {node: value for node, each in transfers.items() if (value := getattr(each, field)) is not None}
            yield _labelled_gauge(name, help_text, "site", values)

    def _host_metrics(self) -> Iterator[Metric]:
        status, disk = self._status, shutil.disk_usage(self._state)
        faults = dict.fromkeys(status.fault_areas, 1.0)
        expiry_times = {"node": status.certificate.expires_at, "authority": status.certificate.authority_expires_at}
        yield _labelled_gauge("build_info", "Running software version", "version", {status.version: 1.0})
        yield _labelled_gauge("fault", "1 for each component of the node that has a fault", "part", faults)
        yield _labelled_gauge(
            "certificate_expires_timestamp_seconds", "Expiry time of each certificate", "certificate", expiry_times
        )
        days = {"node": status.certificate.lifetime_days, "authority": status.certificate.authority_lifetime_days}
        lifetimes = {name: each * SECONDS_PER_DAY for name, each in days.items() if each is not None}
        yield _labelled_gauge("certificate_lifetime_seconds", "Lifetime of each certificate", "certificate", lifetimes)
        yield _gauge("state_free_bytes", "Free space on the file system of the state directory", disk.free)
        yield _gauge("state_size_bytes", "Size of the file system of the state directory", disk.total)
        yield _gauge("reply_keys_ready", "Number of pre-generated RSA reply keys", status.reply_keys_ready)


def _study_problem_gauge(problems: Iterable[ProblemView]) -> Metric:
    help_text = "1 for each problem of a study, with the sites that it concerns or waits for, if they are known"
    family = GaugeMetricFamily("p2pfl_study_problem", help_text, labels=["study", "kind", "sites"])
    for problem in problems:
        if problem.study is not None:
            family.add_metric([problem.study, problem.kind, problem.node or ", ".join(problem.waits_for)], 1.0)
    return family


def _participation_gauges(studies: Iterable[StudyView]) -> Iterator[Metric]:
    rounds_help = "Training rounds by the site's outcome: present, unknown, or the reason for its absence"
    rounds = GaugeMetricFamily("p2pfl_site_rounds", rounds_help, labels=["study", "site", "outcome"])
    left_out_help = "1 if the latest round of a running study lacked the site, and that was not planned"
    left_out = GaugeMetricFamily("p2pfl_site_left_out", left_out_help, labels=["study", "site"])
    for study in studies:
        sites = study.left_out
        for site, each in study.participation.items():
            for outcome, count in (("present", each.present), ("unknown", each.unknown), *each.absences.items()):
                rounds.add_metric([study.name, site, outcome], count)
            left_out.add_metric([study.name, site], float(site in sites))
    yield from (rounds, left_out)


def _gauge(name: str, help_text: str, value: float | None) -> Metric:
    """Return a gauge, which has no sample if ``value`` is None."""
    return GaugeMetricFamily(f"p2pfl_{name}", help_text, value=value)


def _labelled_gauge(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(f"p2pfl_{name}", help_text, labels=[label])
    for key, value in sorted(values.items()):
        family.add_metric([key], value)
    return family


def _labelled_counter(name: str, help_text: str, label: str, values: Mapping[str, int]) -> Metric:
    family = CounterMetricFamily(f"p2pfl_{name}", help_text, labels=[label])
    for key, value in sorted(values.items()):
        family.add_metric([key], value)
    return family


def render_metrics(node: NodeBackend, state: Path) -> bytes:
    """Return the metrics in the Prometheus text format.

    Args:
        state: the node's state directory, for the disk space metrics.
    """
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_NodeCollector(node, state))
    ProcessCollector(registry=registry)
    return generate_latest(registry)
