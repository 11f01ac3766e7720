"""Builders of log entries and round plans for the round tests."""

import itertools

import msgspec

from appliance.common.ids import Monotonic, NodeName, StudyName, compute_digest
from appliance.common.timing import TransferActivity
from appliance.federation.rounds.aggregator_state import RoundState
from appliance.federation.rounds.exchange_interfaces import LeaderContext
from appliance.federation.rounds.participation import RoundParticipation
from appliance.federation.rounds.round_members import RoundMembers
from appliance.federation.studies.retained_models import retained_models
from appliance.federation.studies.round_plan import RoundPlan
from appliance.federation.studies.state_machine import Studies
from appliance.protocol.model_metadata import GlobalModel, Metrics
from appliance.protocol.operator_requests import Change, CommittedChange, SetApproval, SetStudyState, StartStudy
from appliance.protocol.settings import Delivery, Models, Privacy
from appliance.protocol.site_work import SiteWork, StudyWork
from appliance.protocol.study import InitialModel, Study

STUDY = Study("digits", delivery=Delivery(window_s=0.0), privacy=Privacy("sealed", trusted_sites=True))
INITIAL_MODEL = InitialModel(compute_digest(b"m0"))


def model(round_: int, name: str = "", *, base: str | None = None, **changes: object) -> GlobalModel:
    """Return a round's global model, based on the previous round's."""
    base_name = base if base is not None else f"m{round_ - 1}"
    is_initial = round_ == 0 and base is None
    entry = GlobalModel(
        study="digits",
        version=round_,
        round=round_,
        term=1,
        leader="node0",
        digest=compute_digest((name or f"m{round_}").encode()),
        base=None if is_initial else compute_digest(base_name.encode()),
        members=5,
        updates=3,
        samples=300,
        committed_at=0.0,
    )
    return msgspec.structs.replace(entry, **changes)


def round_plan(head: GlobalModel | None, **changes: object) -> RoundPlan:
    """Return the plan for the round after ``head``; ``changes`` replace fields of the study."""
    study = msgspec.structs.replace(STUDY, **changes)
    return RoundPlan(study, INITIAL_MODEL, head, 0 if head is None else head.round + 1)


def participation(plan: RoundPlan, now: Monotonic = Monotonic(0.0)) -> RoundParticipation:  # noqa: B008 - a float
    """Return a round that begins now, and on which no site has reported."""
    return RoundParticipation(plan=plan, created_at=now, begins_at=now)


def round_state(plan: RoundPlan, now: Monotonic = Monotonic(0.0), **fields: object) -> RoundState:  # noqa: B008 - a float
    """Return the aggregator's state for a round that opens now."""
    return RoundState(plan=plan, participation=participation(plan, now), opened_at=now, **fields)


def site_work(plan: RoundPlan, **work: object) -> SiteWork:
    """Return a site's report on a plan's round; ``work`` has the fields of ``StudyWork``."""
    assert plan.head is not None
    return SiteWork(next_round=plan.round, studies={plan.study.name: StudyWork(after=plan.head.round, **work)})


def leader_context(members: int = 3) -> LeaderContext:
    """Return the context of node0 as leader of term 1."""
    transfer = TransferActivity()
    membership = RoundMembers("node0", frozenset(f"node{number}" for number in range(members)))
    return LeaderContext("c", "node0", 1, membership, transfer, itertools.count(1))


class Log:
    """A fake replicated log that commits entries in order."""

    def __init__(self) -> None:
        self.studies = Studies()
        self._numbers = itertools.count()

    def submit(self, by: NodeName, change: Change) -> str:
        """Commit a node's request; return the rejection reason, or an empty string."""
        request = next(self._numbers).to_bytes(16)
        self.studies.apply_change(CommittedChange(request, by, 0.0, change))
        return self.studies.requests.results[request]

    def start(self, name: StudyName, *sites: NodeName, columns: int = 0, **changes: object) -> None:
        """Start a study at node0, and approve it at ``sites``; ``changes`` replace fields of the study."""
        study = msgspec.structs.replace(STUDY, name=name, **changes)
        assert (
            self.submit("node0", StartStudy(study, InitialModel(compute_digest(name.encode()), columns=columns))) == ""
        )
        for site in sites:
            assert self.submit(site, SetApproval(name, study.digest, approves=True)) == ""

    def set_state(self, name: StudyName, to: str) -> str:
        """Pause, resume, stop or delete a study from node1; return the rejection reason, or an empty string."""
        return self.submit("node1", msgspec.convert({"type": "Steer", "study": name, "to": to}, SetStudyState))

    def next_proposal(self, name: StudyName, accuracy: float | None = None) -> GlobalModel:
        """Return the leader's proposal for a study's next round; ``accuracy`` is that of the base model."""
        plan = self.studies.build_plan(self.studies.by_name[name])
        round_ = round_state(plan)
        is_new = plan.head is not None and plan.kind != "judge"
        round_.digest = compute_digest(f"{name} {plan.round}".encode()) if is_new else plan.base
        round_.base_metrics = None if accuracy is None else Metrics(accuracy, 0.5, 100)
        return round_.build_global_model(1, "node0", Monotonic(1.0))

    def train(self, name: StudyName, *accuracies: float | None) -> None:
        """Commit one round for each accuracy."""
        for accuracy in accuracies:
            assert self.studies.apply_model(self.next_proposal(name, accuracy))


def observable_state(studies: Studies) -> tuple[object, ...]:
    """Return a node's complete study state, for comparison with another node's."""
    per_study = [
        (state.stop_reason, state.lineage.best, state.lineage.last_evaluated) for state in studies.by_name.values()
    ]
    order = [state.study.name for state in studies.queue()]
    return (
        studies.encode(),
        per_study,
        order,
        retained_models(studies, Models(keep=2, hourly=1, daily=1)),
        studies.has_history,
    )
