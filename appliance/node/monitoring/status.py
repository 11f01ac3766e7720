"""Builds the status views for operators. Every wait is shown with its reason, its start and any deadline."""

import math
from collections.abc import Collection, Mapping
from datetime import datetime
from types import MappingProxyType
from typing import Literal

from appliance import __version__
from appliance.common.absence import AWAY, REASONS, REFUSED, Absence, listed
from appliance.common.ids import Digest, Monotonic, NodeName
from appliance.common.metrics import ACCURACY
from appliance.common.model_metadata import GlobalModel, Metrics
from appliance.node.core import NodeCore
from appliance.operator.cluster_health import QuorumCount
from appliance.operator.diagnostics import advised
from appliance.operator.formatting import SECONDS_A_DAY
from appliance.operator.host_diagnostics import is_low
from appliance.operator.views import (
    CertificateView,
    DiskView,
    HereView,
    JudgedView,
    LineageEntry,
    ModelView,
    NetworkView,
    NodeView,
    SiteView,
    Status,
    StudyStanding,
    StudyView,
    UpdateView,
    WaitingView,
)
from appliance.raft.ready import Role
from appliance.rounds.actions import WaitReason
from appliance.rounds.aggregator_state import AggregatorPhase
from appliance.rounds.lineage import Lineage
from appliance.rounds.participant_state import ParticipantPhase
from appliance.rounds.studies import StudyState
from appliance.storage.evaluations import LocalEvaluation

_ROUNDS_COMPARED = 3

Who = Literal["node", "participant", "aggregator"]


class PeerWatch:
    """Tracks whether each peer is up or down, and since when, as seen from this node."""

    def __init__(self, peers: tuple[NodeName, ...], now: Monotonic) -> None:
        """All peers start as down."""
        self._since = dict.fromkeys(peers, now)
        self._live: frozenset[NodeName] = frozenset()

    @property
    def live(self) -> frozenset[NodeName]:
        """The peers that are up."""
        return self._live

    def set_peers(self, peers: Collection[NodeName], now: Monotonic) -> None:
        """Replace the set of tracked peers. A new peer starts as down."""
        self._since = {peer: self._since.get(peer, now) for peer in peers}
        self._live &= self._since.keys()

    def observe(self, live: frozenset[NodeName], now: Monotonic) -> tuple[frozenset[NodeName], frozenset[NodeName]]:
        """Record the live peers; return those that came up and those that went down.

        Untracked peers are ignored: consensus still hears briefly from a node that is being removed.
        """
        live &= self._since.keys()
        came, went = live - self._live, self._live - live
        for peer in came | went:
            self._since[peer] = now
        self._live = live
        return came, went

    def down_text(self, now: Monotonic) -> str:
        """Return a text such as "node3 and node4 down for 40 s", or "" if all peers are up."""
        down = [peer for peer in sorted(self._since) if peer not in self._live]
        if not down:
            return ""
        longest = max(now - self._since[peer] for peer in down)
        names = down[0] if len(down) == 1 else f"{', '.join(down[:-1])} and {down[-1]}"
        return f"{names} down for {longest:.0f} s"

    def states(self) -> dict[NodeName, Literal["up", "down"]]:
        return {peer: "up" if peer in self._live else "down" for peer in sorted(self._since)}


def waits(core: NodeCore, peers: PeerWatch, now: Monotonic) -> list[tuple[Who, WaitReason]]:
    """Return everything that this node is waiting for, each with the component that waits."""
    down = peers.down_text(now)
    found: list[tuple[Who, WaitReason]] = []
    if not core.is_member:
        how = f": p2pfl-node member add {core.node} --host HOST, on any other node" if core.joins else ""
        found.append(("node", WaitReason(f"{_outside(core)}{how}", core.member_since, None)))
    elif core.leader is None:
        votes = QuorumCount.of(
            core.aggregator.electorate.members, {core.node, *peers.live}, core.aggregator.electorate.liars
        )
        reason = f"waiting for a leader: {votes.up} of {votes.members} nodes up, {votes.needed} needed"
        found.append(("node", WaitReason(_with(reason, down), core.leader_since, None)))
    if core.is_leading and core.aggregator.phase is not AggregatorPhase.AGGREGATING:
        wait = core.aggregator.waiting
        missing = down if core.aggregator.phase in (AggregatorPhase.COLLECTING, AggregatorPhase.REPLICATING) else ""
        found.append(("aggregator", WaitReason(_with(wait.reason, missing), wait.since, wait.until)))
    found.append(("participant", core.participant.waiting))
    return found


def usual_waits_s(core: NodeCore) -> dict[Who, float]:
    """Return each component's usual wait on a healthy cluster: the round interval, or twice a recent round's time."""
    interval_s = 0.0 if core.present_study is None else core.present_study.rounds.interval_s
    round_s = 2 * max((model.duration_s for model in core.lineage.models[-_ROUNDS_COMPARED:]), default=0.0)
    return {
        "node": 0.0,
        "aggregator": interval_s if core.aggregator.phase is AggregatorPhase.RESTING else round_s,
        "participant": interval_s if core.participant.step is ParticipantPhase.NO_ROUND else round_s,
    }


def _outside(core: NodeCore) -> str:
    return "waiting to be let into the cluster" if core.joins else "removed from the cluster"


def _with(reason: str, addition: str) -> str:
    return f"{reason}; {addition}" if addition else reason


def view(who: Who, wait: WaitReason, now: Monotonic) -> WaitingView:
    """Convert a wait to its operator API form, with times in seconds relative to ``now``."""
    until = None if wait.until is None or wait.until == float("-inf") else max(0.0, wait.until - now)
    return WaitingView(who, wait.reason, max(0.0, now - wait.since), until)


def status_of(
    core: NodeCore,
    peers: PeerWatch,
    *,
    now: Monotonic,
    started: Monotonic,
    today: datetime,
    expires_at: datetime,
    authority_expires_at: datetime,
    turns: Mapping[NodeName, int],
    reply_keys_ready: int,
    progress: float,
    update: UpdateView | None,
    network: NetworkView,
    faults: Mapping[str, str],
    disk: DiskView | None,
    judgement: LocalEvaluation | None = None,
    is_beginning: bool = False,
    cluster: str = "",
    engine: str = "p2pfl",
    nodes: Mapping[NodeName, NodeView] = MappingProxyType({}),
) -> Status:
    """Build the node's full status, including diagnosed problems and their remedies.

    Args:
        nodes: the latest information about each node's machine.
    """
    head = core.lineage.head
    status = Status(
        node=core.node,
        role=core.role.value,
        term=core.term,
        leader=core.leader if core.is_member else None,  # a removed node does not learn of later leaders
        participant="active",
        aggregator="active" if core.is_leading else "inactive",
        round=round_of(core),
        model=None if head is None else _model(head, core.lineage, today),
        peers=peers.states(),
        period_left_s=core.period_left_s(now),
        ready=core.leader is not None and core.is_member,
        version=__version__,
        summary=summary(core, peers),
        progress=progress if core.participant.step is ParticipantPhase.TRAINING else None,
        update=update,
        waiting=[view(who, wait, now) for who, wait in waits(core, peers, now)],
        turns=dict(turns),
        reply_keys_ready=reply_keys_ready,
        certificate=_certificate(today, expires_at, authority_expires_at),
        uptime_s=now - started,
        network=network,
        faults=[f"{area}: {text}" for area, text in sorted(faults.items())],
        is_member=core.is_member,
        at=today.timestamp(),
        leader_since_s=now - core.leader_since,
        disk=disk,
        judged=_judged(core.lineage.judged),
        best=_judged(core.lineage.best),
        here=_judged_here(core.lineage, judgement),
        watch=core.lineage.race.measure.name,
        better=core.lineage.race.measure.better,
        sites=_sites(core, peers, nodes),
        studies=study_views(core, peers, today, nodes),
        study=None if core.studies.present is None else core.studies.latest,
        is_beginning=is_beginning,
        cluster=cluster,
        engine=engine,
        voters=sorted(core.aggregator.electorate.members),
        liars=core.aggregator.electorate.liars,
        protocol=core.studies.protocol,
        nodes=dict(nodes),
    )
    return advised(status)


def study_views(
    core: NodeCore, peers: PeerWatch, today: datetime, nodes: Mapping[NodeName, NodeView]
) -> list[StudyView]:
    """Return a view of each study, in the order in which they were started."""
    opening = core.participant.opening
    present = core.studies.present if opening is None else core.studies.by_name.get(opening.study)
    sites = _sites(core, peers, nodes)
    return [
        _study_view(core, found, sites if found is present else None, peers, today)
        for found in core.studies.by_name.values()
    ]


def _study_view(
    core: NodeCore,
    found: StudyState,
    present: Mapping[NodeName, SiteView] | None,
    peers: PeerWatch,
    today: datetime,
) -> StudyView:
    """``round_sites``: the sites' states in the open round; None unless this is the current study."""
    members = sorted((core.node, *peers.states()))
    lineage, needed, voters = found.lineage, core.needed_sites(found), core.aggregator.electorate.members
    lacks = max(0, needed - len(found.approving(voters))) if found.state == "open" else 0
    is_training = present is not None and found.state == "open" and not lacks
    sites = {**dict.fromkeys(members, SiteView("waiting")), **(present or {} if is_training else {})}
    sites |= {name: SiteView("missing", REFUSED) for name in members if found.sites.get(name) is False}
    sites |= {name: SiteView("missing", REASONS["approval"]) for name in members if name not in found.sites}
    state: StudyStanding = "waiting"
    text = "is queued"
    if found.state != "open":
        state, text = found.state, f"{found.state}: {found.why}"
    elif needed > len(voters):
        text = f"is waiting for more sites: a round needs {needed}, but the cluster has {len(voters)}"
    elif lacks:
        text = f"is waiting for approvals: it has {needed - lacks} of {needed}"
    elif is_training:
        state, round_ = "training", f"round {round_of(core)}"
        text = f"is finishing: {round_} evaluates the final model" if found.outcome else f"is training: {round_}"
        text = f"is evaluating its model: {round_}" if found.study.only_judges else text
    epsilon = None
    if (budget := found.study.privacy.epsilon) is not None:
        epsilon = 0.0 if lineage.newest is None else lineage.newest.epsilon
        text += f"; privacy: epsilon {math.ceil(100 * epsilon) / 100:g} of {budget:g}"
    return StudyView(
        name=found.study.name,
        state=state,
        text=text,
        round=None if lineage.head is None else lineage.head.round,
        model=None if lineage.head is None else _model(lineage.head, lineage, today),
        metrics=None if lineage.judged is None else lineage.judged[1],
        best=_judged(lineage.best),
        sites=sites,
        watch=lineage.race.measure.name,
        better=lineage.race.measure.better,
        approvals="" if found.state == "finished" else _approvals(sites),
        needs=needed,
        lacks=lacks,
        age_s=max(0.0, today.timestamp() - found.at),
        is_ending=bool(found.outcome),
        only_judges=found.study.only_judges,
        epsilon=epsilon,
    )


def _approvals(sites: Mapping[NodeName, SiteView]) -> str:
    """Return a text such as "not approved by node1 and node2; refused by node4"."""
    decisions = {"not approved by": REASONS["approval"], "refused by": REFUSED}
    found = {text: [node for node, site in sites.items() if site.reason == why] for text, why in decisions.items()}
    return "; ".join(f"{text} {listed(nodes)}" for text, nodes in found.items() if nodes)


def _model(head: GlobalModel, lineage: Lineage, today: datetime) -> ModelView:
    known = lineage.race.known(head.digest)
    accuracy, loss = (None, None) if known is None else (ACCURACY.value_of(known), known.loss)
    age_s = max(0.0, today.timestamp() - head.committed_at)
    return ModelView(head.version, head.digest, accuracy, loss, age_s, head.rolled_back_to, head.because)


def _judged(found: tuple[GlobalModel, Metrics] | None) -> JudgedView | None:
    return None if found is None else JudgedView(found[0].version, found[1])


def _judged_here(lineage: Lineage, found: LocalEvaluation | None) -> HereView | None:
    if found is None:
        return None
    versions = {model.digest: model.version for model in lineage.models}
    if found.gain is not None and found.gain.model in versions:
        return HereView(versions[found.gain.model], found.gain.together, found.gain)
    version = versions.get(found.model)
    return None if version is None else HereView(version, found.metrics)  # None: from a deleted study of this name


def _sites(core: NodeCore, peers: PeerWatch, nodes: Mapping[NodeName, NodeView]) -> dict[NodeName, SiteView]:
    """Return each member's state in the open round, as announced by the leader.

    Between rounds, use the absences of the last round, updated with the members' later reports.
    """
    opening, present = core.participant.opening, core.studies.present
    states = peers.states()
    absent: Mapping[NodeName, Absence] = {}
    if opening is not None:
        absent = {**opening.absent, **_lacking(peers.live, nodes)}
        present = core.studies.by_name.get(opening.study)
    elif present is not None and present.state == "open" and present.lineage.head is not None:
        absent = _since_then(present.lineage.head.absent, {core.node, *peers.live}, nodes)
    training = opening.training if opening else ()
    found = dict.fromkeys((core.node, *states), SiteView("waiting" if opening is None else "finished"))
    found |= {member: SiteView("training") for member in training if member in found}
    for member in absent.keys() & found.keys():
        has_refused = present is not None and present.sites.get(member) is False
        found[member] = SiteView("missing", REFUSED if has_refused else REASONS[absent[member]])
    for member, state in states.items():
        if state == "down":
            found[member] = SiteView("missing", REASONS[core.aggregator.electorate.left_because.get(member, "down")])
    return dict(sorted(found.items()))


def _since_then(
    absent: Mapping[NodeName, Absence], up: Collection[NodeName], nodes: Mapping[NodeName, NodeView]
) -> dict[NodeName, Absence]:
    """Return the last round's absences that still apply, and any new ones. The next round may be hours away."""

    def is_over(node: NodeName, why: Absence) -> bool:
        known = nodes.get(node, NodeView())
        if node not in up or known.version is None:
            return node in up and why in AWAY
        return why in (*AWAY, "trainer") or (why == "disk" and not is_low(known.disk))

    return {node: why for node, why in absent.items() if not is_over(node, why)} | _lacking(up, nodes)


def _lacking(up: Collection[NodeName], nodes: Mapping[NodeName, NodeView]) -> dict[NodeName, Absence]:
    """Return the live nodes that report being unable to train, with the reason."""
    return {node: view.lacks for node, view in nodes.items() if node in up and view.lacks is not None}


def lineage_view(
    lineage: Lineage, stored: Collection[Digest], newest: int, judgement: LocalEvaluation | None = None
) -> list[LineageEntry]:
    """Return the latest ``limit`` models of a lineage in their operator API form; 0 returns all."""
    answers = {} if judgement is None else judgement.answers
    models = lineage.models[-newest:]
    entries = lineage.entries
    last = entries[-1].judged if entries and entries[-1].is_tally else None
    after = (*(model.judged for model in models[1:]), last)
    return [
        LineageEntry(
            study=model.study,
            version=model.version,
            round=model.round,
            term=model.term,
            leader=model.leader,
            digest=model.digest,
            base=model.base,
            members=model.members,
            updates=model.updates,
            samples=model.samples,
            metrics=metrics,
            absent={member: REASONS[why] for member, why in model.absent.items()},
            committed_at=model.committed_at,
            duration_s=model.duration_s,
            rolled_back_to=model.rolled_back_to,
            because=model.because,
            task=model.task,
            here=model.digest in stored,
            epsilon=model.epsilon or None,
            answer=answers.get(model.digest),
        )
        for model, metrics in zip(models, after, strict=False)
    ]


def _certificate(today: datetime, expires_at: datetime, authority_expires_at: datetime) -> CertificateView:
    left = (expires_at - today).total_seconds() / SECONDS_A_DAY
    return CertificateView(expires_at.timestamp(), round(left, 1), authority_expires_at.timestamp())


def round_of(core: NodeCore) -> int:
    """Return the number of the open round, or else of the next one."""
    opening = core.participant.opening
    to_come = core.studies.next_round
    return to_come if opening is None else max(opening.round, to_come)


def summary(core: NodeCore, peers: PeerWatch) -> str:
    """Return one line, such as "leader of term 5, round 12, 4/4 peers up"."""
    if not core.is_member:
        return _outside(core)
    count = f"round {round_of(core)}, {len(peers.live)}/{len(peers.states())} peers up"
    if core.role is Role.LEADER:
        return f"leader of term {core.term}, {count}"
    if core.leader is not None:
        return f"follower of {core.leader} in term {core.term}, {count}"
    return f"{core.role.value} in term {core.term}, no leader, {count}"
