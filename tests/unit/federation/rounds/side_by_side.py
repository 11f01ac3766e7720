"""A follower whose cluster runs several studies."""

from msgspec.structs import replace

from appliance.common.ids import NodeName, StudyName, compute_digest
from appliance.federation.rounds import actions as do
from appliance.federation.rounds.exchange_interfaces import FinishedUpdate
from appliance.federation.rounds.participation import RoundParticipation
from appliance.protocol.operator_requests import Change, SetApproval, StartStudy
from appliance.protocol.settings import Rounds
from appliance.protocol.site_work import SiteWork, StudyWork
from appliance.protocol.study import InitialModel
from tests.unit.federation.rounds.cores import (
    START,
    STUDY,
    at,
    change_entry,
    commit,
    follow,
    hear_from_leader,
    new_core,
)
from tests.unit.federation.rounds.entries import round_state

DEADLINE_S = 20.0
ROUNDS = Rounds(deadline_s=DEADLINE_S, interval_s=0.0)


class Follower:
    """node0 of three live members, which follows node1. It starts no work until it has heard from that leader.

    Attributes:
        actions: all actions since the last call of ``take``.
    """

    def __init__(self, *studies: StudyName, **changes: object) -> None:
        self.core = new_core(study=None)
        self.elapsed_s = 0.0
        self.actions: list[do.Action] = []
        follow(self.core)
        self.core.on_live_peers_changed(frozenset({"node1", "node2"}), START)
        for name in studies:
            self.start(name, **changes)

    def start(self, name: StudyName, **changes: object) -> None:
        """Commit a study, all approvals and its initial model; ``changes`` replace fields of the study."""
        study = replace(STUDY, name=name, **{"rounds": ROUNDS, **changes})
        initial = InitialModel(compute_digest(name.encode()))
        self.apply(StartStudy(study, initial), by="node0")
        for site in ("node1", "node2"):
            self.apply(SetApproval(name, study.digest, approves=True), by=site)
        self.commit_round(name)

    def apply(self, change: Change, by: NodeName = "node1") -> None:
        self.actions += self.core.on_entries_committed([change_entry(change, by)], at(self.elapsed_s))

    def commit_round(self, study: StudyName) -> None:
        now = at(self.elapsed_s)
        plan = self.core.plan_for(study)
        digest = plan.base if plan.head is None else compute_digest(f"{study} {plan.round}".encode())
        model = round_state(plan, now, digest=digest).build_global_model(1, "node1", now)
        self.actions += self.core.on_model_stored(digest, now)
        self.actions += self.core.on_entries_committed([commit(model)], now)

    def finish(self, study: StudyName) -> None:
        """Let this site's job store its update."""
        plan = self.core.plan_for(study)
        update = FinishedUpdate(plan.round.to_bytes(16), study, plan.round, plan.base)
        self.actions += self.core.on_trained(update, at(self.elapsed_s))

    def receive(self, site: NodeName, study: StudyName, **work: object) -> None:
        """Deliver a site's report, in which only the work for this study has changed."""
        earlier = self.core.board.reports.get(site, SiteWork(next_round=0))
        changed = StudyWork(after=self.core.plan_for(study).head.round, **work)
        report = SiteWork(next_round=self.core.studies.next_round, studies=earlier.studies | {study: changed})
        self.actions += self.core.on_site_work(site, report, at(self.elapsed_s))

    def hear_from_leader(self, *, ahead_by: int = 0) -> None:
        self.actions += hear_from_leader(self.core, at(self.elapsed_s), ahead_by=ahead_by)

    def wait(self, seconds: float, *, hears_leader: bool = True) -> None:
        """Tick once a second."""
        for _ in range(int(seconds)):
            self.elapsed_s += 1.0
            if hears_leader:
                self.hear_from_leader()
            self.actions += self.core.tick(at(self.elapsed_s))

    def round(self, study: StudyName) -> RoundParticipation:
        return self.core.board.rounds[study]

    def take(self) -> list[do.Action]:
        actions = self.actions
        self.actions = []
        return actions

    @property
    def training(self) -> StudyName | None:
        job = self.core.scheduler.training
        return None if job is None else job.study
