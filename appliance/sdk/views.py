"""Response types of the operator API, such as the JSON of ``/v1/status``. The field names are a public interface."""

import math
from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

from appliance.common.ids import Digest, NodeName, Round, StudyName, Term, Version
from appliance.protocol.guarantee import Guarantee
from appliance.protocol.members import MemberRecord
from appliance.protocol.metric_noise import Margins
from appliance.protocol.metrics import MetricDirection
from appliance.protocol.model_metadata import Gain, MetricName, Metrics, ResidualBin, WallTime
from appliance.protocol.settings import Member
from appliance.protocol.study import Study
from appliance.protocol.versioning import PROTOCOL_VERSION


class ModelView(Struct, frozen=True):
    """The latest committed global model known to this node.

    Attributes:
        accuracy, loss: on the validation sets of all sites; set only after a rollback to the best model. Any other
            model is evaluated in the next round, and its metrics then appear in ``Status.judged``.
        committed_s: seconds since it was committed, by this machine's clock.
        rolled_back_to, because: the target version and the reason, if this model is a rollback.
    """

    version: Version
    digest: Digest
    accuracy: float | None
    loss: float | None
    committed_s: float = 0.0
    rolled_back_to: Version | None = None
    because: str = ""


class EvaluationView(Struct, frozen=True):
    """A committed model's metrics on the validation sets of all sites combined."""

    version: Version
    metrics: Metrics
    margins: Margins = {}


class LocalEvaluationView(Struct, frozen=True):
    """A committed model's metrics on this site's validation set.

    Attributes:
        gain: the comparison with this site's local model; None until it has been made.
    """

    version: Version
    metrics: Metrics
    gain: Gain | None = None
    margins: Margins = {}


class QualityView(Struct, frozen=True):
    """Model metrics as display text, e.g. "Accuracy", "95.9 %", "F1 94.7 %; version 62, on 12,000 samples".

    Attributes:
        here: the result at this site, e.g. "93.1 % on this site's 800 samples". Empty before its first evaluation.
    """

    name: str
    value: str
    detail: str
    here: str = ""


class SiteView(Struct, frozen=True):
    """A member's participation in the current round, or in the last one if none is open.

    Attributes:
        state: ``missing`` means that the site does not participate.
        reason: the reason why it is missing, as a text from ``appliance.common.absence_reasons``.
    """

    state: Literal["waiting", "training", "finished", "missing"]
    reason: str = ""


class DiskView(Struct, frozen=True):
    """Free and total bytes on the file system of a node's state directory."""

    free: int
    total: int


class TransferView(Struct, frozen=True):
    """The model-sized data that a node is receiving, in bytes. ``left_s`` is None while nothing arrives."""

    done: int
    total: int
    bytes_per_s: float
    left_s: float | None


class NodeView(Struct, frozen=True):
    """The state of one node, for display. The fields after ``address`` come from the node's latest report, if any.

    Attributes:
        state: its participation in the round. ``missing`` is an unplanned absence, and ``resting`` a planned one.
        text: the state as a phrase to print after the node's name, e.g. "is missing: its disk is full".
        since_s: seconds for which it has been missing.
        address: host and mesh port.
        cluster: the cluster name in its configuration.
        version: its software version.
        clock_ahead_s: its clock offset from the responding node; positive if ahead.
        lacks: the reason why it can't train: its ``trainer`` process is not running, or its ``task`` has failed.
        is_service: whether it runs as the installed systemd service.
        transfer: what it is receiving; None if nothing, or for under a second.
    """

    state: Literal["waiting", "training", "finished", "missing", "resting"] = "waiting"
    text: str = ""
    since_s: float | None = None
    address: str = ""
    cluster: str | None = None
    version: str | None = None
    disk: DiskView | None = None
    certificate_expires_in_days: float | None = None
    clock_ahead_s: float | None = None
    lacks: Literal["trainer", "task"] | None = None
    is_service: bool | None = None
    transfer: TransferView | None = None


class ProblemView(Struct, frozen=True):
    """A current problem and its remedy.

    Attributes:
        kind: a stable identifier for the type of problem, independent of the wording.
        what: a one-sentence description.
        todo: the remedy.
        command: the command for the remedy, if any.
        on: where to run the command, e.g. "node2" or "any other node".
        node: the affected node; None for a cluster-wide problem.
        study: the affected study, if any.
        stops: whether the problem blocks the cluster's progress.
        since_s: seconds since this node first saw it; None if not applicable.
        waits_for: the sites that a blocked study waits for; empty if there are none, or this node does not know.
    """

    kind: str
    what: str
    todo: str
    command: str = ""
    node: NodeName | None = None
    study: StudyName | None = None
    stops: bool = False
    since_s: float | None = None
    on: str = ""
    waits_for: list[NodeName] = []

    @property
    def key(self) -> tuple[str, NodeName | None, StudyName | None]:
        """A stable identity for the lifetime of the problem."""
        return self.kind, self.node, self.study


class SiteResultView(Struct, frozen=True):
    """One site's report on a model and on its update from it, with ``privacy.site_metrics = "shared"``.

    Attributes:
        samples: its training samples; 0 at a validation-only site.
        share: its fraction of the round's total FedAvg weight.
        metrics: the model's metrics on its validation set; None if it reported none.
        norm: the L2 norm of its update's parameters, rounded up, before any limit.
        limited: whether its update exceeded the norm limit, and was scaled down.
    """

    samples: int
    share: float
    metrics: Metrics | None
    norm: float
    limited: bool
    margins: Margins = {}


class LineageEntry(Struct, frozen=True):
    """A committed global model in ``GET /v1/lineage``: the fields of ``GlobalModel``, plus local information.

    Attributes:
        base: the digest of the previous model; None for the initial model.
        members, updates, samples: the cluster size, the number of aggregated updates, and their total training samples.
        metrics: measured on the validation sets of all sites; None until the next round has evaluated the model.
        absent: the members that did not participate, each with the reason as text.
        rolled_back_to, because: the restored version and the reason, if this model is a rollback.
        task: the fingerprint of the study's task.
        here: whether this node stores the model file.
        epsilon: the epsilon of ``guarantee``; None if it has none, or the model is untrained.
        guarantee: covers this study up to this model, and the studies before it. None if the study has no privacy
            budget and the model no epsilon.
        epsilon_spent: the largest part of this study's own budget that any site had spent.
        margins, answer_margins: those of ``metrics`` and ``answer``.
        answer: the metrics of this site's predictions with this model, on its own validation set.
        sites: each site's result for this model; empty if site metrics are not shared, or no longer retained.
        training_s, transfer_s, waiting_s: the parts of ``duration_s`` (``RoundTimes``); None if they were not recorded.
        study_round: the study's training round that produced it, from 1; None for the initial model, the result of a
            statistics round and a rollback. ``round`` counts across all studies.
    """

    study: StudyName
    version: Version
    round: Round
    term: Term
    leader: NodeName
    digest: Digest
    base: Digest | None
    members: int
    updates: int
    samples: int
    metrics: Metrics | None
    absent: dict[NodeName, str]
    committed_at: float
    duration_s: float
    rolled_back_to: Version | None
    because: str
    task: str
    here: bool
    epsilon: float | None = None
    answer: Metrics | None = None
    sites: dict[NodeName, SiteResultView] = {}
    training_s: float | None = None
    transfer_s: float | None = None
    waiting_s: float | None = None
    study_round: int | None = None
    guarantee: Guarantee | None = None
    epsilon_spent: float | None = None
    margins: Margins = {}
    answer_margins: Margins = {}

    @property
    def accuracy(self) -> float:
        """The validation accuracy; NaN until the model is evaluated."""
        return math.nan if self.metrics is None else self.metrics.accuracy

    @property
    def loss(self) -> float:
        """The validation loss; NaN until the model is evaluated."""
        return math.nan if self.metrics is None else self.metrics.loss


class StallView(Struct, frozen=True):
    """A study that has committed nothing for longer than its settings explain.

    Attributes:
        since_s: seconds without a commit, not counting those without a leader or outside the sites' training hours.
        waits_for: the sites that it waits for; empty if this node does not know.
        is_passed_over: whether the leader has moved on to another study.
    """

    since_s: float
    waits_for: list[NodeName] = []
    is_passed_over: bool = False


class SlowRoundView(Struct, frozen=True):
    """The seconds that a study's round needs, as measured or estimated, which exceed its deadline."""

    training_s: float
    transfer_s: float
    deadline_s: float


StudyPhase = Literal["training", "waiting", "paused", "finished"]


class StudyView(Struct, frozen=True):
    """The state of a study.

    Attributes:
        state: ``training``: it is the active study. ``waiting``: it is queued, or lacks approvals.
        text: the state and its reason, for display.
        round: the last round that produced a model, counted across all studies; None before the first.
        metrics: the metrics of its latest evaluated model.
        best: its best model.
        sites: each member's participation.
        watch, better: the metric used to compare models, and whether higher or lower is better.
        approvals: display text naming the sites that have not approved it or have refused it; empty if all
            participate or the study is finished.
        needs: the minimum number of sites per round.
        lacks: the number of approvals still needed before it can train.
        age_s: seconds since it was started, by this machine's clock.
        is_ending: whether training is over and the sites are evaluating the final model.
        only_judges: whether it is an evaluation-only study.
        epsilon: the largest part of its own privacy budget that any site has spent; None without a budget.
        guarantee: that of all its models so far, including the studies before it; see ``LineageEntry``.
        margins: those of ``metrics``.
        site_results, site_results_version: each site's result for the best model if it has reports with metrics,
            otherwise for the latest reported version. Empty and None unless site metrics are shared.
        cohort: the sites that its next round must sum, because they were summed on this model before; None if any may.
        stall: set while it is stalled.
        rejection: the reason why its next result was rejected repeatedly, if this node knows of that.
        repeats_model: whether its next result equals an earlier model, which protocol 1 can't commit.
        problems: those of ``Status.problems`` that follow from its replicated state, such as an outlying site.
        notes: sentences about it that call for no action.
        slow_round: set if its rounds do not fit into their deadline.
        study_round: its open or next training round, from 1; None before the first is due, and after the last.
        validation_only: the sites that only evaluate its models. They count towards neither ``needs`` nor ``lacks``.
        trained_rounds, max_rounds: its completed training rounds, and ``rounds.last``.
        left_s: the estimated seconds until it has trained ``max_rounds``; None without a basis for an estimate.
        behind: the studies that train before it, if it is queued or lacks approvals.
        command: the command that ends its wait, if it is queued, paused or lacks approvals; otherwise empty.
        patience: ``rounds.patience``. If it is set, the study may end before ``max_rounds`` and ``left_s``.
        is_preempted: whether it is a trial study that was paused because another study trained.
        is_analysis: whether it computes statistics from sums. It then has no model, metrics or training rounds, its
            state is ``training`` while it runs, and ``sites`` has only the sites that take part in it.
        sums: the number of an analysis's committed sums.
        has_result: whether an analysis has committed its result, in which some tables may have failed.
        has_failed: whether an analysis, or one of its tables, has failed. ``text`` has the cause.
    """

    name: StudyName
    state: StudyPhase
    text: str
    round: Round | None
    model: ModelView | None
    metrics: Metrics | None
    best: EvaluationView | None
    sites: dict[NodeName, SiteView]
    watch: MetricName = "accuracy"
    better: MetricDirection = "higher"
    approvals: str = ""
    needs: int = 1
    lacks: int = 0
    age_s: float = 0.0
    is_ending: bool = False
    only_judges: bool = False
    epsilon: float | None = None
    site_results: dict[NodeName, SiteResultView] = {}
    site_results_version: Version | None = None
    cohort: list[NodeName] | None = None
    stall: StallView | None = None
    rejection: str = ""
    repeats_model: bool = False
    problems: list[ProblemView] = []
    notes: list[str] = []
    slow_round: SlowRoundView | None = None
    study_round: int | None = None
    validation_only: list[NodeName] = []
    trained_rounds: int = 0
    max_rounds: int | None = None
    left_s: float | None = None
    behind: list[StudyName] = []
    command: str = ""
    patience: int | None = None
    is_preempted: bool = False
    is_analysis: bool = False
    sums: int = 0
    has_result: bool = False
    has_failed: bool = False
    guarantee: Guarantee | None = None
    margins: Margins = {}

    @property
    def is_endless(self) -> bool:
        """Whether it trains until an operator stops it."""
        return self.max_rounds is None and self.patience is None and not self.is_analysis

    def training_sites(self, sites: Iterable[NodeName]) -> set[NodeName]:
        """Return ``sites`` without the validation-only ones, and without those outside an analysis."""
        return {site for site in sites if site not in self.validation_only and self.includes(site)}

    def includes(self, site: NodeName) -> bool:
        """Return False for a member outside an analysis."""
        return not self.is_analysis or site in self.sites


class ResidualsView(Struct, frozen=True):
    """A regression model's residuals on this site's validation set."""

    version: Version
    bins: list[ResidualBin]


class StudyDetails(Struct, frozen=True):
    """One study in ``GET /v1/studies``.

    Attributes:
        by, at: the site whose operator started it, and when.
        digest: the study digest, to which approvals are bound.
        columns: the number of data columns for which each site reports sums before training, in the statistics round.
        file: its settings as a study file.
        classes: the names of its classes; empty if the study does not name them.
        residuals: those of its best model, or else of the latest that this site has evaluated; None unless the task is
            tabular regression.
    """

    view: StudyView
    study: Study
    digest: Digest
    by: NodeName
    at: WallTime
    columns: int = 0
    file: str = ""
    classes: list[str] = []
    residuals: ResidualsView | None = None


class WaitingView(Struct, frozen=True):
    """Something that a component of the node is waiting for.

    Attributes:
        who: the component that is waiting.
        reason: a description of what it is waiting for.
        since_s: seconds for which it has been waiting.
        until_s: seconds until it times out or retries, if it does.
    """

    who: Literal["node", "participant", "aggregator"]
    reason: str
    since_s: float
    until_s: float | None


class UpdateView(Struct, frozen=True):
    """This node's latest completed update, with the per-participant metrics shown in Table I of Behera et al."""

    round: Round
    samples: int
    accuracy: float
    loss: float
    study_round: int = 0


class CertificateView(Struct, frozen=True):
    """Expiry times of this node's certificate and of the CA certificate."""

    expires_at: float
    expires_in_days: float
    authority_expires_at: float


class NetworkView(Struct, frozen=True):
    """This node's connections to its peers.

    Attributes:
        unreachable: the peers to which the last mesh message could not be delivered, each with the reason.
        messages_lost: mesh messages dropped since startup, per peer.
        datagrams_refused: consensus messages rejected since startup, per peer. The key ``strangers`` counts those from
            all other senders.
        ways: the route to each peer, or the reason why there is none. A route is ``direct``, ``it dials us`` (the peer
            accepts no connections from this node) or ``through node1`` (relayed by node1).
        bytes_received, bytes_sent: model-sized data since startup, per peer.
        bytes_per_s: the highest rate at which any site received in the latest round with long transfers, if any.
    """

    unreachable: dict[NodeName, str]
    messages_lost: dict[NodeName, int]
    datagrams_refused: dict[str, int]
    ways: dict[NodeName, str] = {}
    bytes_received: dict[NodeName, int] = {}
    bytes_sent: dict[NodeName, int] = {}
    bytes_per_s: float | None = None


MemberRequestKind = Literal["add", "replace", "remove", "migrate"]


class MemberRequestView(Struct, frozen=True):
    """A requested membership change that has not taken effect.

    Attributes:
        node: the member concerned; empty for the migration from a shared CA.
        by: the members that have asked for it.
        missing: the number of further voters that must ask.
        fingerprint: that of the member file to be admitted, if any.
        command: the command with which another member agrees.
    """

    kind: MemberRequestKind
    node: str
    by: list[NodeName]
    missing: int
    fingerprint: str
    text: str
    command: str


class MemberChangeView(Struct, frozen=True):
    """A membership change that took effect.

    Attributes:
        kind: ``added``, ``removed``, ``replaced``, ``updated``, ``demoted``, ``migrated`` or ``recovered``.
        by: the members that asked for it.
        at: the leader's Unix time.
        fingerprint: that of the member's new record, if it has a trust anchor.
    """

    kind: str
    node: str
    by: list[NodeName]
    at: float
    fingerprint: str
    text: str


class Status(Struct, frozen=True):
    """The response of ``/v1/status``.

    Attributes:
        role, leader, term: this node's consensus state.
        participant, aggregator: this node's roles in training. Every node participates, and the leader also aggregates.
        round: the current round, or the next one if none is open, counted across all studies.
        study_round: ``StudyView.study_round`` of the study that is training; None if none is.
        model: the latest committed model.
        period_left_s: seconds until this node resigns as leader, on schedule; None if it is not the leader.
        ready: whether the node is the leader or follows one.
        version: this node's software version.
        summary: a one-line description of this node's state.
        progress: the completed fraction of the current local training; None if not training.
        update: this node's latest completed update since startup; None before the first.
        waiting: everything that this node's components are currently waiting for.
        turns: the number of times each node was elected leader, from the consensus log.
        reply_keys_ready: the number of pre-generated RSA keys for encrypting the aggregator's replies to this node.
        faults: this node's own faults, each as "area: message", where the area names the affected component.
        judged: the latest evaluated model. A model is evaluated in the round after the one that produced it.
        best: the best evaluated model.
        here: metrics on this site's own validation set, for the latest model that it has compared with its local-only
            model. Before the first comparison, for the latest model that it has evaluated.
        sites: the participation of every member, including this node.
        is_member: whether this node is in the consensus membership.
        at: this node's wall clock as Unix time, since a client's clock may differ.
        leader_since_s: seconds since this node saw the current leader elected, or since it has had no leader.
        disk: the space on the state directory's file system; None if the operating system does not report it.
        cluster: the cluster name in this node's configuration.
        voters: the voting members. A learner becomes a voter once it has caught up.
        demoted: the members that are learners because of a restore. Studies still count them as sites.
        liars: the number of Byzantine voters tolerated (f).
        protocol: the protocol version that the cluster has committed.
        engine: the consensus implementation in use (configuration key ``consensus.engine``).
        nodes: the state of every node, including this one.
        must_be_zero: problem counts by display label, such as "nodes down". All are zero in a healthy cluster.
        underway: one sentence about the current or next round.
        verdict: one sentence about the cluster's health.
        trend: one sentence about whether the model is improving.
        watch, better: the metric used to compare models, and whether higher or lower is better. It is
            ``rounds.watch``, or the loss if the models lack that metric.
        quality: the metrics of the latest evaluated model as display text; None before the first evaluation.
        spare: the number of further node failures tolerated; if negative, the number of nodes that must recover.
        problems: the cluster's problems as seen by this node, blocking ones first.
        outlook: sentences about the remaining fault tolerance, such as "One more failure stops the cluster".
        studies: all studies, in the order in which they were started.
        study: the most recently trained study. All model and metric fields refer to it.
        is_beginning: whether the cluster has never had a study and is starting its first one automatically.
        overdue_s: seconds for which the cluster could have produced a new model but has not.
        member_requests, member_changes: the pending membership changes, and the latest of the last week.
        trust_notice: who can take over a cluster with a shared CA; otherwise empty. It does not affect the health.
    """

    node: NodeName
    role: Literal["leader", "follower", "candidate"]
    term: Term
    leader: NodeName | None
    participant: Literal["active"]
    aggregator: Literal["active", "inactive"]
    round: Round
    model: ModelView | None
    peers: dict[NodeName, Literal["up", "down"]]
    period_left_s: float | None
    ready: bool
    version: str
    summary: str
    progress: float | None
    update: UpdateView | None
    waiting: list[WaitingView]
    turns: dict[NodeName, int]
    reply_keys_ready: int
    certificate: CertificateView
    uptime_s: float
    network: NetworkView
    faults: list[str]
    judged: EvaluationView | None = None
    best: EvaluationView | None = None
    here: LocalEvaluationView | None = None
    watch: MetricName = "accuracy"
    better: MetricDirection = "higher"
    sites: dict[NodeName, SiteView] = {}
    is_member: bool = True
    at: WallTime = 0.0
    leader_since_s: float = 0.0
    disk: DiskView | None = None
    nodes: dict[NodeName, NodeView] = {}
    must_be_zero: dict[str, int] = {}
    underway: str = ""
    verdict: str = ""
    trend: str = ""
    quality: QualityView | None = None
    spare: int = 0
    problems: list[ProblemView] = []
    outlook: list[str] = []
    studies: list[StudyView] = []
    study: StudyName | None = None
    is_beginning: bool = False
    cluster: str = ""
    voters: list[NodeName] = []
    liars: int = 0
    protocol: int = PROTOCOL_VERSION
    engine: str = "p2pfl"
    overdue_s: float = 0.0
    study_round: int | None = None
    member_requests: list[MemberRequestView] = []
    member_changes: list[MemberChangeView] = []
    trust_notice: str = ""
    demoted: list[NodeName] = []

    @property
    def site_names(self) -> set[NodeName]:
        return {*self.voters, *self.demoted}


class EventView(Struct, frozen=True):
    """A cluster event in ``GET /v1/history``. ``at`` is Unix time."""

    at: float
    text: str


class MembersView(Struct, frozen=True):
    """The response of ``GET /v1/members``: the committed membership, with each node's address.

    Attributes:
        learners: new nodes that become voters once they have caught up.
        removals: for each member, the sites that have requested its removal.
        askers_needed: the number of sites that must request a member's removal, unless the member requests it itself.
            With trust anchors, an admission needs as many.
        requests, changes: the pending membership changes, and the past ones, oldest first.
        fingerprints, cluster_fingerprint: those of the members and of the cluster file; empty with a shared CA.
        record: this node's committed record, if it has a trust anchor.
        trust_notice: as in ``Status``.
    """

    voters: dict[NodeName, Member]
    learners: dict[NodeName, Member]
    removals: dict[NodeName, list[NodeName]] = {}
    askers_needed: int = 1
    requests: list[MemberRequestView] = []
    changes: list[MemberChangeView] = []
    fingerprints: dict[NodeName, str] = {}
    cluster_fingerprint: str = ""
    record: MemberRecord | None = None
    trust_notice: str = ""


class ReloadedView(Struct, frozen=True):
    """The result of a configuration reload.

    Attributes:
        applied: the changes that took effect, such as "rounds.interval_s: 60.0 -> 30.0".
        at_restart: the changed keys that take effect after a restart.
    """

    applied: list[str]
    at_restart: list[str]
