"""A fake node, served by the real operator API on a real socket."""

import contextlib
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec

from appliance.analysis.result_view import ResultView
from appliance.common.errors import OperatorError
from appliance.common.ids import Digest, StudyName, Version, compute_digest
from appliance.node.api.operator_server import operator_api
from appliance.node.api.results import require_result
from appliance.node.api.site_curves import RecordedRound
from appliance.node.status.diagnostics import diagnose
from appliance.node.status.finished_studies import FinishedStudies, FinishedView
from appliance.protocol.operator_requests import AddMember, RemoveMember, Request, RollBack
from appliance.protocol.settings import Member, Operator
from appliance.protocol.study import Study
from appliance.sdk.views.datasets import SiteDatasets
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.models import LineageEntry, ModelView
from appliance.sdk.views.status import (
    CertificateView,
    EventView,
    NetworkView,
    ReloadedView,
    Status,
    UpdateView,
    WaitingView,
)
from appliance.sdk.views.studies import StudyDetails
from appliance.sdk.views.summary import ResultSummary
from tests.ports import free_ports
from tests.unit.node.api.entries import details, entry
from tests.unit.node.api.summaries import summary_of

WEIGHTS = b"weights of the head"
DIGEST = compute_digest(WEIGHTS)

STATUS = diagnose(
    Status(
        node="node0",
        role="leader",
        term=3,
        leader="node0",
        participant="active",
        aggregator="active",
        round=7,
        model=ModelView(6, DIGEST, 0.97, 0.1),
        peers={"node1": "up", "node2": "down"},
        period_left_s=86_000.0,
        ready=True,
        version="0.1.0",
        summary="leader of term 3, round 7, 1/2 peers up",
        progress=0.5,
        update=UpdateView(6, 12_000, 0.94, 0.2),
        waiting=[
            WaitingView(
                "aggregator", "waiting for updates of round 7: 2 of 3 (quorum 2); node2 down for 40 s", 40.0, 20.0
            ),
            WaitingView("participant", "waiting for round 7 to close", 5.0, None),
        ],
        turns={"node0": 2, "node1": 1},
        reply_keys_ready=8,
        certificate=CertificateView(1.9e9, 700.5, 2.1e9),
        uptime_s=12.5,
        network=NetworkView({"node2": "Connection refused"}, {"node1": 0, "node2": 7}, {"node1": 2, "strangers": 1}),
        faults=[],
        voters=["node0", "node1", "node2"],
    )
)
NO_LEADER = diagnose(
    msgspec.structs.replace(
        STATUS,
        role="candidate",
        leader=None,
        aggregator="inactive",
        model=None,
        period_left_s=None,
        ready=False,
        summary="candidate in term 3, no leader, round 0, 0/2 peers up",
        progress=None,
        update=None,
    )
)


class FakeNode:
    """The operator API's backend, with canned responses in its attributes."""

    def __init__(self) -> None:
        self.descriptions: list[SiteDatasets] = []
        self.state = STATUS
        self._finished = FinishedStudies(names=(), views={})
        self.entries = [entry(0, 0.9), entry(1)]
        self.recorded: list[RecordedRound] = []
        self.details: list[StudyDetails] = []
        self.results: dict[StudyName, ResultView] = {}
        self.summaries: dict[StudyName, ResultSummary] = {}
        """The summaries that differ from what the study's view implies."""
        self.bytes: dict[Digest, bytes] = {}
        self.stored: tuple[Digest, bytes] | None = (DIGEST, WEIGHTS)
        self.resign_problem: str | None = None
        self.resign_calls = 0
        self.membership = MembersView({"node0": Member("10.0.0.1")}, {"node1": Member("10.0.0.2", 7010, 7011)})
        self.refusal = ""
        """If not empty, the error with which requests are rejected."""
        self.started: list[tuple[Study, Digest | None]] = []
        self.requests: list[Request] = []
        self.crls: list[bytes] = []
        self.events = [EventView(1.0, "node0 leads term 1"), EventView(2.0, "node1 pauses the study digits")]

    def status(self) -> Status:
        return self.state

    def active_status(self, study: StudyName | None = None) -> Status:
        """Omit the finished studies, except ``study`` and the one that has trained last."""
        status = self.status()
        studies = [view for view in status.studies if view.state != "finished" or view.name in (study, status.study)]
        return msgspec.structs.replace(status, studies=studies)

    async def prepare_finished_studies(self) -> None:
        pass

    def finished_studies(self) -> FinishedStudies:
        status = self.status()
        names = tuple(view.name for view in status.studies if not view.proposal)
        views = {view.name: FinishedView(view, status.at) for view in status.studies if view.state == "finished"}
        if (names, views) != (self._finished.names, self._finished.views):
            self._finished = FinishedStudies(names=names, views=views)
        return self._finished

    def lineage(self, newest: int = 0, study: StudyName | None = None, version=None) -> list[LineageEntry]:
        self._require_study(study)
        return [msgspec.structs.replace(each, here=each.digest in self.bytes) for each in self.entries[-newest:]]

    async def site_curves(self, study: StudyName | None = None) -> list[RecordedRound]:
        return self.recorded

    def studies(self) -> list[StudyDetails]:
        return self.details

    def archived_studies(self) -> list[StudyDetails]:
        return []

    def studies_named(self, name: str, *, archived: bool = False) -> list[StudyDetails]:
        listed = [*self.studies(), *self.archived_studies()] if archived else self.studies()
        return [details for details in listed if details.view.name == name]

    async def store_initial_model(self, chunks, size: int) -> Digest:
        content = b"".join([chunk async for chunk in chunks])
        digest = compute_digest(content)
        self.bytes[digest] = content
        return digest

    def cancel_preparation(self, study: Study) -> None:
        pass

    async def start_study(self, study: Study, initial: Digest | None, bundle=None) -> None:
        self._raise_if_refusing()
        self.started.append((study, initial))
        self.details.append(details(study))

    async def submit_request(self, request: Request) -> None:
        self._raise_if_refusing()
        self.requests.append(request)
        match request:
            case AddMember(node=node):
                member = Member(request.host, request.mesh_port, request.consensus_port)
                self.membership = MembersView({**self.membership.voters, node: member}, {})
            case RemoveMember(node=node, wanted=True):
                self.membership = MembersView({k: v for k, v in self.membership.voters.items() if k != node}, {})
            case RollBack(version=version):
                self._roll_back(version)

    def _roll_back(self, version: Version) -> None:
        head = self.entries[-1]
        rollback = msgspec.structs.replace(
            self.entries[version],
            version=head.version + 1,
            round=head.round + 1,
            base=head.digest,
            rolled_back_to=version,
            because="an operator asked for it",
        )
        self.entries.append(rollback)

    def history(self) -> list[EventView]:
        return self.events

    def elections(self) -> bytes:
        return b'[{"at":1.0,"term":1,"node":"node0","from":"candidate","to":"leader"}]'

    async def model(self, study: StudyName | None = None) -> tuple[Digest, bytes] | None:
        self._require_study(study)
        return self.stored

    async def find_model(self, which: str, study: StudyName | None = None) -> tuple[Digest, bytes]:
        self._require_study(study)
        for each in self.entries:
            if which in {str(each.version), each.digest} and each.digest in self.bytes:
                return each.digest, self.bytes[each.digest]
        raise OperatorError(f"version {which} is not stored on this node")

    def summary(self, study: StudyName) -> ResultSummary:
        if study in self.summaries:
            return self.summaries[study]
        views = [*(each.view for each in self.details), *self.state.studies]
        return summary_of(next(view for view in views if view.name == study))

    async def result(self, study: StudyName) -> ResultView:
        require_result(next(each.view for each in self.details if each.study.name == study))
        return self.results[study]

    def evidence_chunks(self, study: StudyName, *, totals: bool = False) -> Iterator[bytes]:
        self._raise_if_refusing()
        return iter([msgspec.json.encode({"study": study})])

    def resign(self) -> str | None:
        self.resign_calls += 1
        if self.resign_problem is None:
            summary = "follower of node1 in term 4, round 7, 1/2 peers up"
            self.state = msgspec.structs.replace(self.state, role="follower", leader="node1", term=4, summary=summary)
        return self.resign_problem

    def reload(self) -> ReloadedView:
        self._raise_if_refusing()
        return ReloadedView(["trainer.threads: 1 -> 2"], ["state"])

    async def datasets(self) -> list[SiteDatasets]:
        return self.descriptions

    def members(self) -> MembersView:
        return self.membership

    def revoke(self, content: bytes) -> None:
        self.crls.append(content)
        self._raise_if_refusing()

    def _raise_if_refusing(self) -> None:
        if self.refusal:
            raise OperatorError(self.refusal)

    def _require_study(self, study: StudyName | None) -> None:
        if study not in {None, *self.results, *(each.study for each in self.entries)}:
            raise OperatorError(f"there is no study {study}")


@contextlib.asynccontextmanager
async def served(node: FakeNode, state: Path, metrics: str | None = None, port: int = 0) -> AsyncIterator[int]:
    """Serve a fake node with this state directory, and yield its loopback port."""
    os.makedirs(state, exist_ok=True)
    settings = Operator(port=port or free_ports(), metrics=metrics)
    async with operator_api(settings, state) as api:
        with api.attach(node):
            yield settings.port
