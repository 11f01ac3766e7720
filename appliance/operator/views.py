"""The operator API's answers, such as the JSON of ``/v1/status``. Scripts depend on these names."""

import math
from typing import Literal

from msgspec import Struct

from appliance.common.ids import Digest, NodeName, Round, StudyName, Term, Version
from appliance.common.metrics import Better
from appliance.common.model_metadata import Gain, MetricName, Metrics, WallTime
from appliance.common.settings import Member
from appliance.common.study import Study
from appliance.protocol.versioning import PROTOCOL


class ModelView(Struct, frozen=True):
    """The newest committed global model, as this node knows it.

    Attributes:
        accuracy, loss: on the held-out rows of all sites, but only if the cluster went back to its best model. Any
            other model is judged in the next round, and ``Status.judged`` then has its metrics.
        committed_s: how long ago it was committed, by this machine's clock.
        rolled_back_to, because: the earlier version that the cluster went back to, and why.
    """

    version: Version
    digest: Digest
    accuracy: float | None
    loss: float | None
    committed_s: float = 0.0
    rolled_back_to: Version | None = None
    because: str = ""


class JudgedView(Struct, frozen=True):
    """A committed model, and how good it is on the held-out rows of all sites together."""

    version: Version
    metrics: Metrics


class HereView(Struct, frozen=True):
    """A committed model, and how good it is on this site's held-out rows.

    Attributes:
        gain: how much this site gains from it; None until this site has compared it with its own model.
    """

    version: Version
    metrics: Metrics
    gain: Gain | None = None


class QualityView(Struct, frozen=True):
    """How good a model is, as texts such as "Right answers", "95.9 %", "F1 94.7 %; version 62, on 12,000 rows".

    Attributes:
        here: the same for this site alone: "93.1 % on the 800 rows of this site". Empty if it has not judged a model.
    """

    name: str
    value: str
    detail: str
    here: str = ""


class SiteView(Struct, frozen=True):
    """A member's part in the open round, or if none is open, in the last one.

    Attributes:
        state: ``missing``: it does not contribute, and ``reason`` says why, in words from ``words.sites``.
    """

    state: Literal["waiting", "training", "finished", "missing"]
    reason: str = ""


class DiskView(Struct, frozen=True):
    """The disk with a node's state folder, in bytes."""

    free: int
    total: int


class NodeView(Struct, frozen=True):
    """The state of one node, for people. All fields after ``address`` are from its own last report, if there is one.

    Attributes:
        state: of its site; ``resting``: missing because an operator wants that.
        text: the rest of a sentence after the node's name: "is missing: its disk is full".
        since_s: how long it has been missing.
        address: host and mesh port.
        cluster: the name in its configuration.
        clock_ahead_s: how far its clock is ahead of the answering node's.
        lacks: why its site can't train at present.
        is_service: whether it runs as the installed systemd service.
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


class ProblemView(Struct, frozen=True):
    """A present problem.

    Attributes:
        kind: the sort of problem: a word that stays the same when the sentence changes.
        what: the problem, in one sentence.
        todo: what the operator should do about it, in one sentence.
        command: the command for that, if there is one.
        on: the machine on which to type the command, in words: "node2", or "any other node".
        node: the node that has the problem; None if it is the cluster's.
        study: the study that has the problem, if any.
        stops: whether the cluster stands still until the problem is solved.
        since_s: how long ago it began, as far as this node knows; None if that doesn't matter.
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

    @property
    def key(self) -> tuple[str, NodeName | None, StudyName | None]:
        """Identifies the problem as long as it lasts."""
        return self.kind, self.node, self.study


class LineageEntry(Struct, frozen=True):
    """A committed global model in ``GET /v1/lineage``: the fields of ``GlobalModel``, and more.

    Attributes:
        metrics: on the held-out rows of all sites; None until the next round has judged the model.
        absent: the members that did not contribute, and why, in words.
        here: whether this node has the model's bytes.
        epsilon: the most that a site has spent up to this model; None if the study has no privacy budget.
        answer: the metrics of this site's answers with this model, on its own held-out rows.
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

    @property
    def accuracy(self) -> float:
        """NaN until the model is judged."""
        return math.nan if self.metrics is None else self.metrics.accuracy

    @property
    def loss(self) -> float:
        """NaN until the model is judged."""
        return math.nan if self.metrics is None else self.metrics.loss


StudyStanding = Literal["training", "waiting", "paused", "finished"]


class StudyView(Struct, frozen=True):
    """The state of a study.

    Attributes:
        state: ``training``: it has its turn. ``waiting``: for its turn, or for approvals.
        text: the same in words, with the reason.
        round: the newest round that made a model of it; None before the first.
        metrics: of its newest judged model.
        best: its best model.
        sites: each member's part in it.
        watch, better: the metric by which its models are compared, and which way is better.
        approvals: which sites have not approved it or have refused it, in words; empty if all take part, or it is
            finished.
        needs: how many sites must take part in each round.
        lacks: how many more sites must approve it before it can train.
        age_s: how long ago it was started, by this machine's clock.
        is_ending: whether it makes no more models, and the sites judge its last one.
        only_judges: whether it makes no models at all, and the sites judge a finished one.
        epsilon: the most that a site has spent so far; None if it has no privacy budget.
    """

    name: StudyName
    state: StudyStanding
    text: str
    round: Round | None
    model: ModelView | None
    metrics: Metrics | None
    best: JudgedView | None
    sites: dict[NodeName, SiteView]
    watch: MetricName = "accuracy"
    better: Better = "higher"
    approvals: str = ""
    needs: int = 1
    lacks: int = 0
    age_s: float = 0.0
    is_ending: bool = False
    only_judges: bool = False
    epsilon: float | None = None


class StudyDetails(Struct, frozen=True):
    """One study in ``GET /v1/studies``.

    Attributes:
        by, at: the site whose operator started it, and when.
        digest: an approval is for exactly this digest.
        columns: for how many columns each site tells sums before the first training.
    """

    view: StudyView
    study: Study
    digest: Digest
    by: NodeName
    at: WallTime
    columns: int = 0


class WaitingView(Struct, frozen=True):
    """One wait: who waits, for what, how long so far, and how long until it ends or is tried again."""

    who: Literal["node", "participant", "aggregator"]
    reason: str
    since_s: float
    until_s: float | None


class UpdateView(Struct, frozen=True):
    """This node's newest finished update, with the figures that the paper's Table I has for each participant."""

    round: Round
    samples: int
    accuracy: float
    loss: float


class CertificateView(Struct, frozen=True):
    """How long this node's certificate and the authority's are valid."""

    expires_at: float
    expires_in_days: float
    authority_expires_at: float


class NetworkView(Struct, frozen=True):
    """This node's connections to its peers.

    Attributes:
        unreachable: the peers that the last mesh message did not reach, each with the reason.
        messages_lost: for each peer, how many mesh messages were given up since the start.
        datagrams_refused: for each peer, how many consensus messages were refused since the start (``strangers``: from
            others).
        ways: how each peer is reached: ``direct``, ``it dials us``, ``through node1``, or why it can't be reached.
    """

    unreachable: dict[NodeName, str]
    messages_lost: dict[NodeName, int]
    datagrams_refused: dict[str, int]
    ways: dict[NodeName, str] = {}


class Status(Struct, frozen=True):
    """The answer of ``/v1/status``.

    Attributes:
        role, leader, term: from this node's consensus.
        round: the open round, or the next one.
        model: the newest committed model.
        ready: whether the node leads, or follows a leader.
        summary: one line for people.
        progress: how much of the current training is done, 0 to 1; None if nothing is trained.
        update: this node's newest finished update since it started; None before the first.
        waiting: everything that the node waits for.
        turns: how often each node was elected, from the consensus log.
        reply_keys_ready: how many RSA keys are made in advance.
        faults: what is wrong on this node itself, a sentence each.
        judged: the newest model that the sites have judged. That happens in the round after the one that made it.
        best: the best of all judged models.
        here: the newest model that this site has compared with its own one; before that, the newest that it has judged.
        sites: every member, this node included.
        is_member: whether this node is a member, by consensus.
        at: this node's wall clock, in seconds since 1970, because a viewer's clock may differ.
        leader_since_s: how long the leader has led, or there has been no leader, as far as this node knows.
        disk: None if the system does not tell.
        cluster: the cluster's name in this node's configuration.
        voters: the nodes that vote in elections. A new node votes once it has caught up.
        liars: how many of them may lie without harm to the others.
        protocol: the protocol whose rules the cluster has committed.
        engine: ``consensus.engine``.
        nodes: each node, this one included.
        must_be_zero: numbers that should be zero, such as how many nodes are down.
        underway: one sentence about the open round, or about the next one.
        verdict: one sentence that says whether the cluster learns.
        trend: one sentence that says whether the model is getting better.
        watch, better: the metric by which models are compared, and which way is better: ``rounds.watch``, or the loss
            if the models lack that metric.
        quality: how good the newest judged model is; None before the first is judged.
        spare: how many more nodes may fail before the cluster stops; if negative, how many must come back.
        problems: what is wrong in the cluster, as this node sees it; the worst first.
        outlook: what breaks next, a sentence each, such as "One more failure stops the cluster".
        studies: all studies, in the order in which they were started.
        study: the study that trained last. All fields about models and metrics are about it.
        is_beginning: whether the cluster never had a study, and starts its first one by itself.
        overdue_s: how long the cluster could have made a new model, but has not.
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
    judged: JudgedView | None = None
    best: JudgedView | None = None
    here: HereView | None = None
    watch: MetricName = "accuracy"
    better: Better = "higher"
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
    protocol: int = PROTOCOL
    engine: str = "p2pfl"
    overdue_s: float = 0.0


class EventView(Struct, frozen=True):
    """An event in the cluster: one line of ``GET /v1/history``. ``at``: seconds since 1970."""

    at: float
    text: str


class MembersView(Struct, frozen=True):
    """The answer of ``GET /v1/members``: the committed membership, with the address of each node.

    Attributes:
        learners: new nodes that will vote once they have caught up.
        removals: by member, the sites that want to remove it.
        askers_needed: how many sites must want that, unless the member does so itself.
    """

    voters: dict[NodeName, Member]
    learners: dict[NodeName, Member]
    removals: dict[NodeName, list[NodeName]] = {}
    askers_needed: int = 1


class ReloadedView(Struct, frozen=True):
    """What has changed after the configuration file was read again.

    Attributes:
        applied: changes that are in force now, such as "rounds.interval_s: 60.0 -> 30.0".
        at_restart: changed keys that take effect when the node restarts.
    """

    applied: list[str]
    at_restart: list[str]
