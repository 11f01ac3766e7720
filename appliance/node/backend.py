"""The backend of the operator API."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterable, Callable, Iterator

import msgspec

from appliance.analysis.result_view import ResultView
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import Digest, StudyName
from appliance.common.zero_copy import Buffer
from appliance.config.cluster_file import ClusterFile, encode_file
from appliance.config.config import Config
from appliance.config.reload import merge_reloadable
from appliance.evidence.export import ExportRequest, export_evidence, report_membership
from appliance.federation.rounds.core import NodeCore
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.study_archive import ArchiveItem
from appliance.federation.studies.lineage import Lineage
from appliance.federation.studies.provenance import qualified_archived_origin, qualified_origins
from appliance.federation.studies.state import Origin, StudyState
from appliance.federation.validation.membership import requests_needed
from appliance.node.api.results import build_result, require_result
from appliance.node.archive_views import archived_view
from appliance.node.dispatcher import Dispatcher
from appliance.node.handlers.member_checks import members_view
from appliance.node.monitor import Monitor
from appliance.node.services import Services
from appliance.node.status.membership import (
    past_changes,
    pending_requests,
    trust_notice,
)
from appliance.node.status.model_views import lineage_view
from appliance.node.status.study_details import study_details
from appliance.node.study_start import StudyStarter
from appliance.protocol.bundle import Bundle
from appliance.protocol.members import member_fingerprint
from appliance.protocol.messages import ResignRequest
from appliance.protocol.operator_requests import RemoveMember, Request
from appliance.protocol.study import Study
from appliance.protocol.transcript import Transcript
from appliance.sdk.model_versions import require_training
from appliance.sdk.views.members import MembersView
from appliance.sdk.views.models import LineageEntry
from appliance.sdk.views.status import EventView, ReloadedView, Status
from appliance.sdk.views.studies import StudyDetails, StudyView
from appliance.system.checksummed import Absent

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
        load_config: Callable[[], Config],
    ) -> None:
        """``load_config``: reads the configuration file again; raises ConfigurationError."""
        self._load_config = load_config
        self._config = config
        self._core = core
        self._services = services
        self._dispatcher = dispatcher
        self._study_starter = study_starter
        self._monitor = Monitor(config, core, services, dispatcher, study_starter)

    def status(self) -> Status:
        return self._monitor.status()

    def lineage(self, newest: int = 0, study: StudyName | None = None) -> list[LineageEntry]:
        """Return a study's ``newest`` models (0: all), oldest first. Defaults to the most recently trained study.

        Raises OperatorError if the study does not exist.
        """
        if study is not None and (item := self._find_archived(study)) is not None:
            entries = lineage_view(item.state, self._archived_origin(item), item.models.digests(), newest, None)
            return [msgspec.structs.replace(entry, study=study) for entry in entries]
        if (state := self._get_state(study)) is None:
            return []
        name = state.study.name
        evaluation = self._services.participant_jobs.evaluations.get(name)
        origin = qualified_origins(self._core.studies.by_name)[name]
        return lineage_view(state, origin, self._core.stored, newest, evaluation)

    def _get_state(self, study: StudyName | None) -> StudyState | None:
        return self._core.studies.latest_training if study is None else self._require_state(study)

    def _require_state(self, study: StudyName) -> StudyState:
        item = self._find_archived(study)
        state = self._core.studies.by_name.get(study) if item is None else item.state
        if state is None:
            raise OperatorError(f"there is no study {study[:100]}; see p2pfl-node study list")
        return state

    def _archived(self) -> dict[str, ArchiveItem]:
        return self._services.archive.by_name(self._core.studies)

    def _find_archived(self, study: str | None) -> ArchiveItem | None:
        return None if study is None else self._services.archive.find(study, self._core.studies)

    def _archived_origin(self, item: ArchiveItem) -> Origin:
        return qualified_archived_origin(item.state, item.record.origin, self._core.studies.by_name)

    def _model_store(self, study: StudyName | None) -> ModelStore:
        item = self._find_archived(study)
        return self._services.models if item is None else item.models

    def archived_studies(self) -> list[StudyDetails]:
        """Return the details of this site's archived studies, oldest first."""
        now = self._services.wall_clock()
        return [
            study_details(
                archived_view(name, item, self._archived_origin(item), now, self._services.consensus.voter_history),
                item.state,
                {},
            )
            for name, item in self._archived().items()
        ]

    async def remove_archived(self, study: str) -> None:
        """Remove an archived study from this site. Raises OperatorError."""
        if (item := self._find_archived(study)) is None:
            raise OperatorError(f"there is no archived study {study[:100]}; see p2pfl-node study list")
        self._services.archive.remove(item.key)
        await asyncio.to_thread(self._services.archive.delete_files, item.key)

    def _get_model_lineage(self, study: StudyName | None) -> Lineage:
        """Return a study's lineage, but reject an analysis: its versions hold totals, which can have counts of 1."""
        if (state := self._get_state(study)) is None:
            return Lineage()
        if not state.study.kind.has_model:
            require_training(self._study_view(study or state.study.name))
        return state.lineage

    def _study_view(self, study: StudyName) -> StudyView:
        if (item := self._find_archived(study)) is not None:
            history = self._services.consensus.voter_history
            return archived_view(study, item, self._archived_origin(item), self._services.wall_clock(), history)
        return next(view for view in self._monitor.study_views() if view.name == study)

    def studies(self) -> list[StudyDetails]:
        """Return the details of all studies, in scheduling order."""
        views = {view.name: view for view in self._monitor.study_views()}
        residuals, states = self._services.participant_jobs.evaluations.residuals, self._core.studies.by_name
        return [study_details(views[name], state, residuals.get(name)) for name, state in states.items()]

    async def store_initial_model(self, chunks: AsyncIterable[bytes], size: int) -> Digest:
        """Store and pin the initial model of a study that is about to start."""
        return await self._study_starter.receive_initial_model(chunks, size)

    async def start_study(self, study: Study, initial: Digest | None, bundle: Digest | None = None) -> None:
        """Start a study in the cluster, with the digests of its uploads. Raises OperatorError."""
        self._require_membership()
        await self._study_starter.start(study, initial, bundle)

    def bundle(self, digest: Digest) -> Bundle:
        return self._dispatcher.handlers.bundles.read(digest)

    async def submit_request(self, request: Request) -> None:
        """Submit a request to the leader and wait for the result. Raises OperatorError."""
        self._require_membership()
        if isinstance(request, RemoveMember) and request.node not in self._services.consensus.status().membership.names:
            # Reject it here: the leader would treat the node as one that was just removed.
            raise OperatorError(f"{request.node} is not a member of the cluster")
        await self._dispatcher.handlers.requests.submit(request)

    def _require_membership(self) -> None:
        if not self._core.is_member:
            raise OperatorError(f"{self._core.node} is not a member of the cluster; use another node")

    def history(self) -> list[EventView]:
        """Return the recent events, oldest first."""
        return self._dispatcher.history.events(self._core.studies.by_name.values())

    def elections(self) -> bytes:
        """Return the observed role changes as a JSON array."""
        return self._dispatcher.elections.encode()

    async def model(self, study: StudyName | None = None) -> tuple[Digest, Buffer] | None:
        """Return the best evaluated model, or else the latest one stored on this node; None if there is none."""
        lineage, models = self._get_model_lineage(study), self._model_store(study)
        best = () if lineage.best is None else (lineage.best[0],)
        for committed in (*best, *reversed(lineage.models)):
            content = await asyncio.to_thread(models.open, committed.digest)
            if not isinstance(content, Absent):
                return committed.digest, content
        return None

    async def find_model(self, which: str, study: StudyName | None = None) -> tuple[Digest, Buffer]:
        """Return the committed model with a version or digest. Raises OperatorError if it is not stored here."""
        lineage = self._get_model_lineage(study)
        # Limit the length: no version has that many digits, and parsing a huge number is slow.
        model = lineage.get(int(which)) if which.isascii() and which.isdigit() and len(which) < 20 else None
        is_known_digest = which in {model.digest for model in lineage.models}
        if model is None and not is_known_digest:
            raise OperatorError(f"{which[:100]} is neither a version nor a digest in the lineage")
        digest = which if model is None else model.digest
        content = await asyncio.to_thread(self._model_store(study).open, digest)
        if isinstance(content, Absent):
            raise OperatorError(
                f"model {which} is not stored on this node; use another node, or a version that is on disk here: "
                f"p2pfl-node model list --study {study or lineage.models[-1].study}"
            )
        return digest, content

    async def result(self, study: StudyName) -> ResultView:
        """Return the result of an analysis. Raises OperatorError if there is none, or it is not stored here."""
        lineage, view = self._require_state(study).lineage, self._study_view(study)
        require_result(view)
        head, models = lineage.models[-1], self._model_store(study)
        digest, error = head.digest, head.question.error if head.question else ""

        def read() -> ResultView:
            content = models.get(digest)
            if isinstance(content, Absent):
                raise OperatorError(
                    f"this node has not received the result of {study} yet; try again shortly, or use another node"
                )
            transcript = Transcript.decode(content)
            return build_result(head.study, view.sites, len(transcript.sums), transcript.result or b"{}", error)

        return await asyncio.to_thread(read)

    def evidence_chunks(self, study: StudyName, *, totals: bool = False) -> Iterator[bytes]:
        """Export a study's audit evidence. Iterate on another thread. Raises OperatorError if there is none."""
        state, item = self._require_state(study), self._find_archived(study)
        if self._config.consensus.engine == "raftos":
            raise OperatorError('there is no evidence: with consensus.engine = "raftos", entries are not signed')
        request = ExportRequest(
            self._config.cluster.name,
            state.study,
            (state.started_by, state.started_at),
            state.lineage.entries,
            dict(state.approvals),
            report_membership(self._core.studies),
            self._services.signer.certificates,
            self._model_store(study).get,
            totals,
            None if item is None else item.record.index,
        )
        return export_evidence(request, self._services.evidence)

    def resign(self) -> str | None:
        """Ask the leader to transfer leadership. Return the reason if that is not possible, else None."""
        leader, term = self._core.leader, self._core.term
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
        self._config = result.config
        self._services.training_hours.set(result.config.trainer.hours)
        logging.getLogger().setLevel(result.config.logging.level.upper())
        for change in result.applied:
            log.info("reload: %s", change)
        for key in result.needs_restart:
            log.warning("reload: %s has changed: restart the node to apply it", key)
        if not result.applied and not result.needs_restart:
            log.info("reload: nothing has changed")
        return ReloadedView(result.applied, result.needs_restart)

    def revoke(self, content: bytes) -> None:
        """Install a newer CRL and broadcast it to the peers. Raises OperatorError."""
        try:
            if not self._services.credentials.install_crl(content):
                raise OperatorError("this node already knows this revocation list, or a newer one")
        except RemoteError as error:
            raise OperatorError(error.reason) from None

    def members(self) -> MembersView:
        """Return the committed membership, as known to this node."""
        membership = self._services.consensus.status().membership
        studies, records, cluster_fingerprint = self._core.studies, membership.anchored_records, ""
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
        return bool(self._services.consensus.status().membership.voters.keys() - {self._core.node})
