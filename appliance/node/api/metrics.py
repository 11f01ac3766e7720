"""Prometheus metrics of a node, computed from its status on every scrape. The finished studies' series are cached.

Anybody may read them, so they hold no figure of a single site's data, and no result of an analysis.
"""

import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, get_args
from weakref import WeakKeyDictionary

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from appliance.node.api.node_interface import NodeBackend
from appliance.node.status.cluster_health import count_quorum
from appliance.node.status.finished_studies import FinishedStudies
from appliance.node.status.formatting import SECONDS_PER_DAY
from appliance.node.status.host_diagnostics import compute_clock_skew
from appliance.node.status.study_events import find_due_decisions, has_paused_itself
from appliance.protocol.guarantee import AS_REPORTED
from appliance.sdk.views.models import EvaluationView, LineageEntry
from appliance.sdk.views.problems import ProblemView
from appliance.sdk.views.status import Status
from appliance.sdk.views.studies import StudyPhase, StudyView


class _FinishedSeries(NamedTuple):
    """The finished studies' samples in the text format, by the name of their family."""

    samples: Mapping[str, bytes]
    is_any_unverified: bool


_finished_cache: WeakKeyDictionary[FinishedStudies, _FinishedSeries] = WeakKeyDictionary()


class _FamilyCollector(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterator[Metric]:
        yield self._family


class _NodeCollector(Collector):
    def __init__(self, node: NodeBackend, state: Path) -> None:
        self._node = node
        self._status = node.active_status()
        self._finished = node.finished_studies()
        self._unfinished = [study for study in self._status.studies if study.name not in self._finished.views]
        self.finished_series = _finished_series(self._finished)
        self._state = state

    def collect(self) -> Iterator[Metric]:
        yield from self._cluster_metrics()
        yield from self._training_metrics()
        yield from self._transfer_metrics()
        yield from self._host_metrics()

    def _cluster_metrics(self) -> Iterator[Metric]:
        status = self._status
        yield _gauge("ready", "1 if the node is the leader or follows one", float(status.ready))
        yield _gauge("leader", "1 if the node is the leader", float(status.role == "leader"))
        yield _gauge("term", "Current Raft term", status.term)
        yield _gauge("period_left_seconds", "Time until this leader resigns", status.period_left_s)

        up = {peer: float(state == "up") for peer, state in status.peers.items()}
        yield _labelled_gauge("peer_up", "1 if a consensus message was recently received from the peer", "peer", up)
        spare_help = "Number of further member failures tolerated without losing quorum"
        spare = max(0, count_quorum(status).spare)
        yield _gauge("spare_members", spare_help, spare)

        skew = compute_clock_skew(status)
        offsets = {node: abs(skew.skewed.get(node, 0.0)) for node in skew.offsets_s}
        yield _labelled_gauge(
            "clock_wrong_seconds", "Clock skew relative to the majority; 0 within tolerance", "node", offsets
        )

        yield _labelled_counter("turns", "Number of times each node was elected leader", "node", status.turns)
        lost = status.network.messages_lost
        rejected = status.network.datagrams_refused
        yield _labelled_counter("mesh_messages_lost", "Mesh messages dropped since startup", "peer", lost)
        yield _labelled_counter(
            "consensus_datagrams_refused", "Consensus messages rejected since startup", "peer", rejected
        )

    def _training_metrics(self) -> Iterator[Metric]:
        status = self._status
        states = Counter(study.state for study in self._unfinished)
        states["finished"] += len(self._finished.views)
        counts = {state: float(states[state]) for state in get_args(StudyPhase)}
        yield _labelled_gauge("studies", "Number of studies in each state", "state", counts)

        is_any_unverified = self.finished_series.is_any_unverified or _is_any_unverified(self._unfinished)
        yield from _privacy_gauges(self._unfinished, with_caveat=is_any_unverified)

        study_info = {status.study: 1.0} if status.study else {}
        yield _labelled_gauge("study_info", "Study that the model and evaluation metrics refer to", "study", study_info)
        yield _gauge("round", "Current round, or the next one if none is open", status.round)
        rounds = {study.name: study.study_round for study in status.studies if study.study_round}
        yield _labelled_gauge("study_round", "Open or next training round of each study, from 1", "study", rounds)

        analyses = [study for study in status.studies if not study.kind.has_model]
        sums = {analysis.name: analysis.sums for analysis in analyses if analysis.state != "finished"}
        yield _labelled_gauge("study_sums", "Committed sums of each unfinished analysis", "study", sums)

        yield _gauge("overdue_seconds", "Time for which a new global model has been overdue", status.overdue_s)
        yield _study_problem_gauge(status.problems)
        yield from _study_event_gauges(status)
        yield from _participation_gauges(self._unfinished)
        yield _site_work_gauge(status)

        missing = {site: float(status.nodes[site].state == "missing") for site in status.sites}
        yield _labelled_gauge("site_missing", "1 if the site is expected to participate but does not", "site", missing)
        waiting: dict[str, float] = {wait.who: wait.since_s for wait in status.waiting}
        yield _labelled_gauge(
            "waiting_seconds", "Time that each component of the node has been waiting", "who", waiting
        )

        if lineage := self._node.lineage(newest=1):
            yield from _last_round_gauges(lineage[-1])
        if status.judged is not None:
            yield from _evaluation_gauges(status.judged)

    def _transfer_metrics(self) -> Iterator[Metric]:
        network = self._status.network
        yield _labelled_counter("received_bytes", "Model data received from each peer", "peer", network.bytes_received)
        yield _labelled_counter("sent_bytes", "Model data sent to each peer", "peer", network.bytes_sent)

        transfers = {node: view.transfer for node, view in self._status.nodes.items() if view.transfer is not None}
        done = {node: transfer.done for node, transfer in transfers.items()}
        done_help = "Part of its current transfers that each site has received"
        yield _labelled_gauge("transfer_done_bytes", done_help, "site", done)

        sizes = {node: transfer.total for node, transfer in transfers.items()}
        yield _labelled_gauge("transfer_size_bytes", "Size of each site's current transfers", "site", sizes)

        rates = {node: transfer.bytes_per_s for node, transfer in transfers.items()}
        yield _labelled_gauge("transfer_bytes_per_second", "Rate at which each site is receiving", "site", rates)

        left_s = {node: transfer.left_s for node, transfer in transfers.items() if transfer.left_s is not None}
        yield _labelled_gauge("transfer_left_seconds", "Estimated time until each site's transfers end", "site", left_s)

    def _host_metrics(self) -> Iterator[Metric]:
        status = self._status
        yield _labelled_gauge("build_info", "Running software version", "version", {status.version: 1.0})
        faults = dict.fromkeys(status.fault_areas, 1.0)
        yield _labelled_gauge("fault", "1 for each component of the node that has a fault", "part", faults)

        certificate = status.certificate
        expiry_times = {"node": certificate.expires_at, "authority": certificate.authority_expires_at}
        yield _labelled_gauge(
            "certificate_expires_timestamp_seconds", "Expiry time of each certificate", "certificate", expiry_times
        )
        lifetime_days = {"node": certificate.lifetime_days, "authority": certificate.authority_lifetime_days}
        lifetimes = {name: days * SECONDS_PER_DAY for name, days in lifetime_days.items() if days is not None}
        yield _labelled_gauge("certificate_lifetime_seconds", "Lifetime of each certificate", "certificate", lifetimes)

        disk = shutil.disk_usage(self._state)
        yield _gauge("state_free_bytes", "Free space on the file system of the state directory", disk.free)
        yield _gauge("state_size_bytes", "Size of the file system of the state directory", disk.total)
        yield _gauge("reply_keys_ready", "Number of pre-generated RSA reply keys", status.reply_keys_ready)


def _site_work_gauge(status: Status) -> Metric:
    help_text = "1 for each study on which a site is working"
    gauge = GaugeMetricFamily("p2pfl_site_working", help_text, labels=["site", "study"])
    for site, node in status.nodes.items():
        for study in (node.training, node.analysis):
            if study is not None:
                gauge.add_metric([site, study], 1.0)
    return gauge


def _is_any_unverified(studies: Iterable[StudyView]) -> bool:
    return any(study.guarantee and study.epsilon_note for study in studies)


def _privacy_gauges(studies: Sequence[StudyView], *, with_caveat: bool) -> Iterator[Metric]:
    unverified = {}
    bounds = {}
    for study in studies:
        if guarantee := study.guarantee:
            unverified[study.name] = 1.0 if study.epsilon_note else 0.0
            bounds[study.name] = float("inf") if guarantee.epsilon is None else guarantee.epsilon

    unverified_help = "Whether the study's epsilons may depend on a task that is not built in"
    yield _labelled_gauge("epsilon_unverified", unverified_help, "study", unverified)

    caveat = ""
    if with_caveat:
        caveat = f"; {AS_REPORTED}, or resting on an approved script, where p2pfl_epsilon_unverified is 1"

    spent = {study.name: study.epsilon for study in studies if study.epsilon is not None}
    spent_help = "Largest part of the study's own privacy budget that any site has spent, or its program has reported"
    yield _labelled_gauge("study_epsilon", spent_help + caveat, "study", spent)

    bound_help = "Epsilon of the study's models, including earlier studies; +Inf if there is none or it is unknown"
    yield _labelled_gauge("model_epsilon", bound_help + caveat, "study", bounds)


def _finished_series(finished: FinishedStudies) -> _FinishedSeries:
    if finished in _finished_cache:
        return _finished_cache[finished]

    studies = [each.view for each in finished.views.values()]
    samples = {}
    for family in (*_privacy_gauges(studies, with_caveat=False), *_participation_gauges(studies)):
        lines = _render(family).splitlines(keepends=True)
        samples[family.name] = b"".join(line for line in lines if not line.startswith(b"#"))

    series = _FinishedSeries(samples=samples, is_any_unverified=_is_any_unverified(studies))
    _finished_cache[finished] = series
    return series


def _last_round_gauges(last: LineageEntry) -> Iterator[Metric]:
    yield _gauge("model_version", "Version of the latest global model", last.version)
    is_rollback = last.rolled_back_to is not None
    yield _gauge("went_back", "1 if the latest version is a rollback", float(is_rollback))
    yield _gauge("last_commit_timestamp_seconds", "Commit time of the latest model", last.committed_at)

    yield _gauge("last_round_duration_seconds", "Time from round start to model proposal", last.duration_s)
    yield _gauge("last_round_training_seconds", "Time until the last site had trained", last.training_s)
    yield _gauge("last_round_transfer_seconds", "Time to deliver and aggregate the updates", last.transfer_s)
    yield _gauge("last_round_waiting_seconds", "Time spent on late sites and on retries", last.waiting_s)
    yield _gauge("last_round_updates", "Number of updates aggregated into the latest model", last.updates)
    yield _gauge("last_round_members", "Number of cluster members in the last round", last.members)


def _evaluation_gauges(evaluation: EvaluationView) -> Iterator[Metric]:
    metrics = evaluation.metrics
    yield _gauge("judged_version", "Latest evaluated model version", evaluation.version)
    # With the other sites' figures in a published result, the pooled ones would reveal a site's small class.
    if evaluation.coverage == "one" or evaluation.has_small_class:
        return

    # The difference between two rounds would be the count of the site that one of them lacks.
    samples = metrics.samples if evaluation.coverage == "all" else None
    yield _gauge("judged_samples", "Number of validation samples, if all sites have evaluated", samples)

    accuracy = metrics.accuracy if metrics.has_accuracy else None
    yield _gauge("judged_accuracy_ratio", "Validation accuracy", accuracy)
    yield _gauge("judged_loss", "Mean validation loss per sample", metrics.loss)
    yield _labelled_gauge("evaluation_margin", "99 % margin of the DP noise", "metric", evaluation.margins)
    yield _gauge("judged_f1_ratio", "F1 score", metrics.f1)
    yield _gauge("judged_auroc_ratio", "Area under the ROC curve", metrics.auroc)
    yield _gauge("judged_average_precision_ratio", "Average precision", metrics.average_precision)
    yield _gauge("judged_calibration_error_ratio", "Expected calibration error", metrics.calibration_error)
    yield _labelled_gauge("judged_own", "Mean of each custom metric defined by the task", "metric", metrics.own)


def _study_problem_gauge(problems: Iterable[ProblemView]) -> Metric:
    help_text = "1 for each problem of a study, with the sites that it concerns or waits for, if they are known"
    family = GaugeMetricFamily("p2pfl_study_problem", help_text, labels=["study", "kind", "sites"])
    for problem in problems:
        if problem.study is not None:
            sites = problem.node or ", ".join(problem.waits_for)
            family.add_metric([problem.study, problem.kind, sites], 1.0)
    return family


def _study_event_gauges(status: Status) -> Iterator[Metric]:
    due_help = "1 for each study, amendment, proposal or repeated sum that awaits this site's decision"
    due = GaugeMetricFamily("p2pfl_decision_due", due_help, labels=["site", "study", "subject"])
    for decision in find_due_decisions(status.studies, status.node):
        due.add_metric([status.node, decision.study, decision.subject], 1.0)
    yield due

    ended_help = "1 for each study that has ended in the last hour: finished, failed, or stopped by an operator"
    ended = GaugeMetricFamily("p2pfl_study_ended", ended_help, labels=["study", "outcome"])
    for study, outcome in sorted(status.recent_outcomes.items()):
        ended.add_metric([study, outcome], 1.0)
    yield ended

    paused = {study.name: 1.0 for study in status.studies if has_paused_itself(study)}
    yield _labelled_gauge("study_paused_itself", "1 for each paused study that no operator has paused", "study", paused)


def _participation_gauges(studies: Iterable[StudyView]) -> Iterator[Metric]:
    rounds_help = "Training rounds by the site's outcome: present, unknown, or the reason for its absence"
    rounds = GaugeMetricFamily("p2pfl_site_rounds", rounds_help, labels=["study", "site", "outcome"])
    left_out_help = "1 if the latest round of a running study lacked the site, and that was not planned"
    left_out = GaugeMetricFamily("p2pfl_site_left_out", left_out_help, labels=["study", "site"])

    for study in studies:
        left_out_sites = study.left_out
        for site, participation in study.participation.items():
            rounds.add_metric([study.name, site, "present"], participation.present)
            rounds.add_metric([study.name, site, "unknown"], participation.unknown)
            for reason, count in participation.absences.items():
                rounds.add_metric([study.name, site, reason], count)
            left_out.add_metric([study.name, site], float(site in left_out_sites))

    yield rounds
    yield left_out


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
    collector = _NodeCollector(node, state)
    parts = []
    for family in (*collector.collect(), *ProcessCollector(registry=None).collect()):
        # The format requires the samples of a family to be adjacent.
        parts.append(_render(family))
        parts.append(collector.finished_series.samples.get(family.name, b""))
    return b"".join(parts)


def _render(family: Metric) -> bytes:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_FamilyCollector(family))
    return generate_latest(registry)
