"""The backend of the operator API."""

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterable, Callable, Iterator, Mapping

import msgspec

from appliance.analysis.result_view import ResultView
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, NodeName, StudyName, Version
from appliance.common.zero_copy import Buffer
from appliance.config.cluster_file import ClusterFile, encode_file
from appliance.config.config import Config
from appliance.config.reload import merge_reloadable
from appliance.consent.privacy_limit import find_limited_datasets
from appliance.evidence.export import ExportRequest, export_evidence, report_membership
from appliance.federation.rounds.core import NodeCore
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.study_archive import ArchiveItem
from appliance.federation.studies.ancestry import find_ancestry
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.provenance import qualified_archived_origin, with_sources
from appliance.federation.studies.state import Origin, StudyState
from appliance.federation.validation.membership import requests_needed
from appliance.node.api.results import build_result, require_result
from appliance.node.api.site_curves import RecordedRound
from appliance.node.archive_views import archived_view
from appliance.node.dispatcher import Dispatcher
from appliance.node.handlers.member_checks import members_view
from appliance.node.monitor import Monitor
from appliance.node.proposals.handler import ProposalHandler
from appliance.node.services import Services
from appliance.node.status.diagnostics import with_proposals
from appliance.node.status.exposures import find_own_exposure
from appliance.node.status.failure_views import with_failures
from appliance.node.status.finished_studies import FinishedStudies, FinishedView, with_current_ages
from appliance.node.status.membership import (
    past_changes,
    pending_requests,
    trust_notice,
)
from appliance.node.status.model_views import lineage_view
from appliance.node.status.study_details import residuals_view, study_details, with_declared_unit, with_source
from appliance.node.status.study_views import displayed_origins
from appliance.node.study_amendment import StudyAmender
from appliance.node.study_start import StudyStarter
from appliance.node.summary.builder import build_summary
from appliance.node.summary.gains import with_gains
from appliance.node.training_start import TrainingStarter
from appliance.node.variant_approver import VariantApprover
from appliance.protocol.bundle import Bundle
from appliance.protocol.failure_reports import ReleasedTraceback
from appliance.protocol.members import member_fingerprint
from appliance.protocol.messages import ResignRequest
from appliance.protocol.operator_requests import (
    AddMember,
    AdmitMember,
    EnableBft,
    RemoveMember,
    Request,
    SetApproval,
    SetStudyState,
    UpdateMember,
)
from appliance.protocol.study import Study
from appliance.protocol.transcript import Transcript
from appliance.sdk.model_versions import require_training
from appliance.sdk.views.datasets import SiteDatasets
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import EventView, ReloadedView, Status
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.sdk.views.summary import ResultSummary
from appliance.site.client import SOCKET
from appliance.system.checksummed import Absent
from appliance.system.files import state_errors

_MAX_VERSION_DIGITS = 19
"""No version has more digits, and parsing a huge number is slow."""

log = logging.getLogger(__name__)


class Backend:
    """Implements ``NodeBackend``."""

    def __init__(
        self,
        config: Config,
        *,
        core: NodeCore,
        services: Services,
        dispatcher: Dispatcher,
        study_starter: StudyStarter,
        variants: VariantApprover,
        proposals: ProposalHandler,
        load_config: Callable[[], Config],
        has_repeat_file: Callable[[Digest], bool],
    ) -> None:
        """``load_config``: reads the configuration file again; raises ConfigurationError."""
        self._load_config = load_config
        self._has_repeat_file = has_repeat_file
        self._config = config
        self._core = core
        self._services = services
        self._dispatcher = dispatcher
        self._study_starter = study_starter
        self._training_starter = TrainingStarter(dispatcher.context, study_starter, dispatcher.handlers.requests)
        self._amender = StudyAmender(dispatcher.context, study_starter, dispatcher.handlers.requests)
        self._variants = variants
        self._proposals = proposals
        self._monitor = Monitor(config, core, services, dispatcher, study_starter, list_proposals=proposals.views)
        self._finished_details: dict[StudyName, tuple[FinishedView, StudyDetails]] = {}

    def status(self) -> Status:
        status = self._monitor.status()
        return with_proposals(status, self._proposals.views())

    def active_status(self, study: StudyName | None = None) -> Status:
        """Return the status without most finished studies. It includes ``study``, if that exists."""
        status = self._monitor.active_status(also=() if study is None else [study])
        return with_proposals(status, self._proposals.views())

    def finished_studies(self) -> FinishedStudies:
        return self._monitor.finished_studies()

    async def prepare_finished_studies(self) -> None:
        await self._monitor.prepare_finished_studies()

    def lineage(
        self, newest: int = 0, study: StudyName | None = None, version: Version | None = None
    ) -> list[LineageEntry]:
        """Return a study's ``newest`` models (0: all), oldest first. Defaults to the most recently trained study.

        Raises OperatorError if the study does not exist.
        """
        item = self._find_archived(study)
        if item is not None:
            origin = self._archived_origin(item)
            entries = lineage_view(
                item.state, origin, stored=item.models.digests(), limit=newest, evaluation=None, version=version
            )
            return [msgspec.structs.replace(entry, study=study) for entry in entries]

        if study in self._proposals.listed():
            return []
        state = self._get_state(study)
        if state is None:
            return []

        name = state.study.name
        evaluation = self._services.participant_jobs.evaluations.get(name)
        origins = displayed_origins(self._core.studies, [name])
        return lineage_view(
            state, origins[name], stored=self._core.stored, limit=newest, evaluation=evaluation, version=version
        )

    async def site_curves(self, study: StudyName | None = None) -> list[RecordedRound]:
        state = self._get_state(study)
        if state is None:
            return []
        return await asyncio.to_thread(self._services.site_curves.read, state.start)

    def _get_state(self, study: StudyName | None) -> StudyState | None:
        """Return the named study. Without a name, return the most recently trained study, if there is any."""
        if study is None:
            return self._core.studies.latest_training
        return self._require_state(study)

    def _require_state(self, study: StudyName) -> StudyState:
        item = self._find_archived(study)
        if item is not None:
            return item.state

        self._reject_proposal(study)
        state = self._core.studies.by_name.get(study)
        if state is None:
            raise OperatorError(f"there is no study {study[:100]}", remedy="see p2pfl-node study list")
        return state

    def _reject_proposal(self, study: StudyName) -> None:
        if study in self._proposals.listed():
            raise OperatorError(
                f"{study} is a proposal, and has not started", remedy=f"see p2pfl-node study show {study}"
            )

    def _archived(self) -> Mapping[str, ArchiveItem]:
        return self._services.archive.by_name(self._core.studies)

    def _find_archived(self, study: str | None) -> ArchiveItem | None:
        if study is None:
            return None
        return self._services.archive.find(study, self._core.studies)

    def _archived_origin(self, item: ArchiveItem) -> Origin:
        studies = self._core.studies
        origin = item.record.origin
        sources = with_sources(studies.by_name, [origin.study or ""])
        return qualified_archived_origin(item.state, origin, studies.select(sources))

    def _model_store(self, study: StudyName | None) -> ModelStore:
        item = self._find_archived(study)
        return self._services.models if item is None else item.models

    def archived_studies(self) -> list[StudyDetails]:
        """Return the details of this site's archived studies, oldest first."""
        return [self._archived_details(name, item) for name, item in self._archived().items()]

    def _archived_details(self, name: str, item: ArchiveItem) -> StudyDetails:
        ancestry = find_ancestry({}, item.state)
        return study_details(self._archived_view(name, item), item.state, residuals={}, ancestry=ancestry)

    def _archived_view(self, name: str, item: ArchiveItem) -> StudyView:
        history = self._services.consensus.voter_history
        origin = self._archived_origin(item)
        view = archived_view(name, item, origin, wall_now=self._services.wall_clock(), history=history)
        records = self._dispatcher.handlers.failures.store.latest.get(item.state.start, {})
        return with_failures(view, item.state, records)

    async def remove_archived(self, study: str) -> None:
        """Remove an archived study from this site. Raises OperatorError."""
        item = self._find_archived(study)
        if item is None:
            raise OperatorError(f"there is no archived study {study[:100]}", remedy="see p2pfl-node study list")

        self._services.archive.remove(item.key)
        await asyncio.to_thread(self._services.archive.delete_files, item.key)

    def _get_model_lineage(self, study: StudyName | None) -> Lineage:
        """Return a study's lineage, but reject an analysis: its versions hold totals, which can have counts of 1."""
        state = self._get_state(study)
        if state is None or state.study.is_summing:
            return Lineage()

        if not state.study.kind.has_model:
            require_training(self._study_view(study or state.study.name))
        return state.lineage

    def _study_view(self, study: StudyName) -> StudyView:
        item = self._find_archived(study)
        if item is not None:
            return self._archived_view(study, item)

        [view] = self._monitor.study_views(only=[study])
        return view

    def studies(self) -> list[StudyDetails]:
        """Return the details of all studies, in scheduling order, and then of this node's proposals."""
        studies = self._core.studies
        at = self._services.wall_clock().timestamp()
        by_name = {details.view.name: self._refresh_details(details, at) for details in self._cached_details()}
        for view in self._monitor.study_views(only=studies.index.unfinished):
            by_name[view.name] = self._details(view)

        started = [by_name[name] for name in studies.by_name]
        return [*started, *self._proposal_details()]

    def _cached_details(self) -> list[StudyDetails]:
        """Return the finished studies' details. They are built again only for a study whose view has changed."""
        entries = {}
        for name, finished in self._monitor.finished_studies().views.items():
            source, details = self._finished_details.get(name, (None, None))
            if details is None or source is not finished:
                details = self._details(finished.view)
            entries[name] = finished, details

        self._finished_details = entries
        return [details for _, details in entries.values()]

    def _refresh_details(self, details: StudyDetails, at: float) -> StudyDetails:
        """Return a finished study's cached details with the parts that change although its view does not."""
        name = details.view.name
        state = self._core.studies.by_name[name]
        residuals = self._services.participant_jobs.evaluations.residuals.get(name)
        return msgspec.structs.replace(
            details, view=with_current_ages(details.view, state, at), residuals=residuals_view(state.lineage, residuals)
        )

    def studies_named(self, name: str, *, archived: bool = False) -> list[StudyDetails]:
        """Return the entries of ``studies``, and on request of ``archived_studies``, that have this name."""
        found = [self._details(view) for view in self._monitor.study_views(only=[name])]
        found += [details for details in self._proposal_details() if details.view.name == name]
        if archived and (item := self._find_archived(name)):
            found.append(self._archived_details(name, item))
        return found

    def _details(self, view: StudyView) -> StudyDetails:
        states = self._core.studies.by_name
        state = states[view.name]
        residuals = self._services.participant_jobs.evaluations.residuals.get(view.name)

        shared = study_details(view, state, residuals, find_ancestry(states, state))
        coverage = self._variants.coverage_of(state)
        exposure = find_own_exposure(view, state, self._core)
        details = with_source(shared, state, states.values())
        details = with_declared_unit(details, self._config)
        return msgspec.structs.replace(details, variant_error=coverage.error, exposure=exposure)

    def _proposal_details(self) -> list[StudyDetails]:
        return [with_declared_unit(details, self._config) for details in self._proposals.details()]

    async def store_initial_model(self, chunks: AsyncIterable[bytes], size: int) -> Digest:
        """Store and pin the initial model of a study that is about to start."""
        return await self._study_starter.receive_initial_model(chunks, size)

    def cancel_preparation(self, study: Study) -> None:
        self._study_starter.cancel_preparation(study)

    async def start_study(self, study: Study, initial: Digest | None, bundle: Digest | None = None) -> None:
        """Start a study in the cluster, with the digests of its uploads. Raises OperatorError."""
        self._require_membership()
        await self._study_starter.start(study, initial, bundle)

    async def amend_study(self, amended: Study, bundle: Digest | None = None) -> None:
        """Propose an amendment, with the digest of its uploaded code. Raises OperatorError."""
        self._require_membership()
        self._reject_proposal(amended.name)
        await self._amender.amend(amended, bundle)

    async def propose_study(self, study: Study, initial: Digest | None, bundle: Digest | None, user: str) -> None:
        """Keep a study at this node until this site approves it. Raises OperatorError."""
        self._require_membership()
        if self._find_archived(study.name) is not None:
            raise OperatorError(f"this site has archived a study {study.name}", remedy="give the proposal another name")
        await self._proposals.propose(study, initial, bundle, user)

    def remove_proposal(self, name: str) -> None:
        self._proposals.remove(name)

    def bundle(self, digest: Digest) -> Bundle:
        return self._proposals.find_bundle(digest) or self._dispatcher.handlers.bundles.read(digest)

    async def submit_request(self, request: Request) -> None:
        """Submit a request to the leader and wait for the result. Raises OperatorError."""
        self._require_membership()
        changes_members = isinstance(request, AddMember | AdmitMember | RemoveMember | UpdateMember | EnableBft)
        is_withdrawal = isinstance(request, RemoveMember) and not request.wanted
        if changes_members and not is_withdrawal and self._config.consensus.engine == "raftos":
            raise OperatorError("the raftos engine has fixed members, and no Byzantine fault tolerance")

        if isinstance(request, RemoveMember):
            members = self._services.consensus.status().membership.names
            if request.node not in members:
                # Reject it here: the leader would treat the node as one that was just removed.
                raise OperatorError(f"{request.node} is not a member of the cluster")

        if isinstance(request, SetStudyState):
            self._reject_proposal(request.study)
        if isinstance(request, SetApproval):
            if request.allows_repeat and not self._has_repeat_file(request.digest):
                raise OperatorError("only root may allow a repeated sum", remedy="use sudo p2pfl-node study")
            proposal = self._proposals.listed().get(request.study)
            if proposal is not None:
                await self._proposals.decide(proposal, request)
                return

        await self._dispatcher.handlers.requests.submit(request)

    def _require_membership(self) -> None:
        if not self._core.is_member:
            raise OperatorError(f"{self._core.node} is not a member of the cluster", remedy="use another node")

    def history(self) -> list[EventView]:
        """Return the recent events, oldest first."""
        return self._dispatcher.history.events(self._core.studies)

    def elections(self) -> bytes:
        """Return the observed role changes as a JSON array."""
        return self._dispatcher.elections.encode()

    async def model(self, study: StudyName | None = None) -> tuple[Digest, Buffer] | None:
        """Return the digest and content of the best model, or else of the latest stored model; None without either."""
        lineage = self._get_model_lineage(study)
        models = self._model_store(study)
        candidates = list(reversed(lineage.models))
        if lineage.best is not None:
            best, _ = lineage.best
            candidates.insert(0, best)

        for committed in candidates:
            content = await asyncio.to_thread(models.open, committed.digest)
            if not isinstance(content, Absent):
                return committed.digest, content
        return None

    async def find_model(self, which: str, study: StudyName | None = None) -> tuple[Digest, Buffer]:
        """Return the digest and content of the committed model whose version or digest is ``which``.

        Raises OperatorError if the model is unknown, or not stored here.
        """
        lineage = self._get_model_lineage(study)
        is_version = which.isascii() and which.isdigit() and len(which) <= _MAX_VERSION_DIGITS
        model = lineage.get(int(which)) if is_version else None
        if model is not None:
            digest = model.digest
        elif which in {committed.digest for committed in lineage.models}:
            digest = which
        else:
            raise OperatorError(f"{which[:100]} is neither a version nor a digest in the lineage")

        content = await asyncio.to_thread(self._model_store(study).open, digest)
        if isinstance(content, Absent):
            study_name = study or lineage.models[-1].study
            raise OperatorError(
                f"model {which} is not stored on this node",
                remedy="use another node, or a version that is on disk here: p2pfl-node model list --study "
                f"{study_name}",
            )
        return digest, content

    def summary(self, study: StudyName) -> ResultSummary:
        """Return the summary of the result of a study's best model. Raises OperatorError for an analysis."""
        state = self._require_state(study)
        view = self._study_view(study)
        require_training(view)
        summary = build_summary(view, state, self._services.consensus.voter_history)
        return with_gains(summary, state, self._dispatcher.handlers.gains.store.latest.get(state.start, {}))

    async def result(self, study: StudyName) -> ResultView:
        """Return the result of an analysis. Raises OperatorError if there is none, or it is not stored here."""
        state = self._require_state(study)
        view = self._study_view(study)
        require_result(view)

        head = state.lineage.models[-1]
        models = self._model_store(study)
        error = head.question.error if head.question else ""

        def read() -> ResultView:
            content = models.get(head.digest)
            if isinstance(content, Absent):
                raise OperatorError(
                    f"this node has not received the result of {study} yet",
                    remedy="try again shortly, or use another node",
                )

            transcript = Transcript.decode(content)
            result = transcript.result or b"{}"
            return build_result(state.study, view.sites, sums=len(transcript.sums), content=result, error=error)

        return await asyncio.to_thread(read)

    def evidence_chunks(self, study: StudyName, *, totals: bool = False) -> Iterator[bytes]:
        """Export a study's audit evidence. Iterate on another thread. Raises OperatorError if there is none."""
        state = self._require_state(study)
        item = self._find_archived(study)
        if self._config.consensus.engine == "raftos":
            raise OperatorError('there is no evidence: with consensus.engine = "raftos", entries are not signed')

        request = ExportRequest(
            cluster=self._config.cluster.name,
            study=state.revisions[0].study,
            started=(state.started_by, state.started_at),
            lineage=() if state.study.is_summing else state.lineage.entries,
            sites=dict(state.approvals),
            membership=report_membership(self._core.studies),
            certificates=self._services.signer.certificates,
            read_version=self._model_store(study).get,
            totals=totals,
            end=None if item is None else item.record.index,
            amendments=state.revisions[1:],
        )
        return export_evidence(request, self._services.evidence)

    def traceback(self, study: StudyName, site: NodeName) -> ReleasedTraceback:
        return self._dispatcher.handlers.failures.traceback(study, site)

    async def release_traceback(self, study: StudyName, started_at: float, traceback: ReleasedTraceback) -> None:
        self._require_membership()
        await self._dispatcher.handlers.failures.release(study, started_at, traceback)

    def end_wait(self, study: StudyName) -> None:
        self._dispatcher.end_wait(study)

    def resign(self) -> str | None:
        """Ask the leader to transfer leadership. Return the reason if that is not possible, else None."""
        leader = self._core.leader
        term = self._core.term
        if leader is None or not self._core.is_member:
            return "there is no leader"
        if not self._has_other_voters:
            return "the cluster has only one node, so leadership can't be transferred"

        if leader == self._core.node:
            self._dispatcher.resign()
        else:
            self._services.mesh.send(leader, ResignRequest(term))
        return None

    def reload(self) -> ReloadedView:
        """Read the configuration file again, and apply the settings that can change at run time.

        Raises:
            OperatorError: the file is unusable. The current configuration stays in effect.
        """
        try:
            result = merge_reloadable(self._config, self._load_config())
        except OperatorError as error:
            log.error("reload: %s; keeping the current configuration: fix the file and reload again", error)
            raise

        # This makes the trainer read [data] again (``trainer.process.data_settings``).
        site_socket = self._config.state / SOCKET
        with state_errors("write", site_socket), contextlib.suppress(FileNotFoundError):
            os.utime(site_socket)

        self._config = result.config
        self._services.participant_jobs.datasets = result.config.data
        self._core.participant.set_limited_datasets(find_limited_datasets(result.config.data))
        self._services.training_hours.set(result.config.trainer.hours)
        logging.getLogger().setLevel(result.config.logging.level.upper())

        for change in result.applied:
            log.info("reload: %s", change)
        for key in result.needs_restart:
            log.warning("reload: %s has changed: restart the node to apply it", key)
        if not result.applied and not result.needs_restart:
            log.info("reload: nothing has changed")
        return ReloadedView(applied=result.applied, at_restart=result.needs_restart)

    def revoke(self, content: bytes) -> None:
        """Install a newer CRL and broadcast it to the peers. Raises OperatorError."""
        try:
            is_installed = self._services.credentials.install_crl(content)
        except RemoteError as error:
            raise OperatorError(error.reason) from None

        if not is_installed:
            raise OperatorError("this node already knows this revocation list, or a newer one")

    async def datasets(self) -> list[SiteDatasets]:
        return await self._dispatcher.handlers.descriptions.collect()

    def members(self) -> MembersView:
        """Return the committed membership, as known to this node."""
        membership = self._services.consensus.status().membership
        studies = self._core.studies
        records = membership.anchored_records

        cluster_fingerprint = ""
        if records:
            with contextlib.suppress(OperatorError):  # during a migration
                cluster_fingerprint = self._export().fingerprint

        return msgspec.structs.replace(
            members_view(membership, self._config.cluster),
            removals=dict(studies.removals),
            askers_needed=requests_needed(membership, studies.member_requests.demoted),
            requests=list(pending_requests(membership, studies)),
            changes=past_changes(studies),
            fingerprints={name: member_fingerprint(name, record) for name, record in records.items()},
            cluster_fingerprint=cluster_fingerprint,
            record=records.get(self._core.node),
            trust_notice=trust_notice(membership),
        )

    def cluster_file(self) -> bytes:
        """Return the cluster file with all changes of the voters. Raises OperatorError with a shared CA."""
        self._require_membership()
        return encode_file(self._export())

    def _export(self) -> ClusterFile:
        return ClusterFile.from_history(
            self._config.cluster.name, self._services.consensus.voter_history, self._core.term
        )

    @property
    def _has_other_voters(self) -> bool:
        """Whether there is another voter, to which leadership could be transferred."""
        voters = self._services.consensus.status().membership.voters
        return any(voter != self._core.node for voter in voters)
