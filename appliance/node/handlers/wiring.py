"""Creates all handlers of a node, and connects them to each other."""

from collections.abc import Callable

from appliance.common.ids import Digest, NodeName, RequestId, Version
from appliance.common.settings import Cluster
from appliance.config.config import Config
from appliance.exchange.aggregator_jobs import ExchangeInput
from appliance.node.core import NodeCore
from appliance.node.executor import Executor
from appliance.node.handlers.aggregator import AggregatorHandler, Proposer, StatementSender
from appliance.node.handlers.callbacks import Dispatch
from appliance.node.handlers.data_checks import DataCheckHandler
from appliance.node.handlers.entry_validation import ValidationHandler
from appliance.node.handlers.membership import MembershipHandler
from appliance.node.handlers.model_downloads import ModelDownloader
from appliance.node.handlers.model_requests import ModelRequester
from appliance.node.handlers.operator_requests import RequestHandler, RequestProcessor
from appliance.node.handlers.participant import ParticipantHandler
from appliance.node.handlers.protocol_upgrade import ProtocolUpgradeHandler
from appliance.node.handlers.sealed import EnvelopeSender, SealedAggregatorHandler, SealedParticipantHandler
from appliance.node.handlers.secagg_aggregator import SecAggAggregatorHandler
from appliance.node.handlers.secagg_participant import SecAggParticipantHandler
from appliance.node.handlers.shards import ShardHandler
from appliance.node.handlers.transfers import TransferHandlers
from appliance.node.monitoring.peer_reports import PeerReports, PeerVersions
from appliance.node.monitoring.transfer_reports import TransferReporter
from appliance.node.services import Services
from appliance.pki.shard_statements import ShardSigner
from appliance.protocol.messages import (
    LeaderStatement,
)
from appliance.protocol.secagg_messages import (
    UnmaskShares,
)
from appliance.rounds.actions import (
    FetchModel,
)

OnStatement = Callable[[LeaderStatement], None]
RollBack = Callable[[Version, RequestId], None]


class Handlers:
    """The handlers of one node, as attributes.

    Args:
        on_statement: receives the statements that this node sends as the leader.
        roll_back: starts a rollback that an operator requested.
    """

    def __init__(
        self,
        core: NodeCore,
        services: Services,
        executor: Executor,
        sender: EnvelopeSender,
        *,
        config: Config,
        dispatch: Dispatch,
        on_statement: OnStatement,
        roll_back: RollBack,
    ) -> None:
        self._core = core
        self._services = services
        self._executor = executor
        self._sender = sender
        self._dispatch = dispatch
        self._create_transfer_handlers(config.max_model_bytes)
        self._create_round_handlers(on_statement)
        self._create_cluster_handlers(config.cluster, roll_back)
        self.membership = MembershipHandler(
            core,
            executor,
            config=config,
            migration=services.credentials.migration,
            consensus=services.consensus,
            credentials=services.credentials,
            send=self.requests.send,
            random=services.random,
            clock=services.clock,
        )
        self.data_checks = DataCheckHandler(
            core, executor, self.secagg_participant, jobs=services.participant_jobs, models=services.models
        )

    def _create_transfer_handlers(self, max_model_bytes: int | None) -> None:
        core, services, executor = self._core, self._services, self._executor
        mesh, models, clock = services.mesh, services.models, services.clock
        shards = ShardHandler(
            core,
            executor,
            jobs=services.secagg_jobs,
            signer=ShardSigner(lambda: services.credentials.identity, services.verifier),
            mesh=mesh,
            models=models,
            clock=clock,
            dispatch=self._dispatch,
            on_stored=self.advance_secagg,
        )
        downloader = ModelDownloader(
            core,
            executor,
            mesh=mesh,
            consensus=services.consensus,
            models=models,
            clock=clock,
            dispatch=self._dispatch,
            is_expected=self._is_model_expected,
        )
        reporter = TransferReporter(core, executor, mesh=mesh, clock=clock)
        self.transfers = TransferHandlers(
            core, mesh, shards=shards, downloader=downloader, reporter=reporter, max_model_bytes=max_model_bytes
        )

    def _is_model_expected(self, digest: Digest) -> bool:
        """Return whether this node is computing, receiving or storing something that may turn out to be this model."""
        is_attached = self._services.mesh.transfers.puller.is_receiving_statement(self._core.leader or "")
        is_computed = self.transfers.shards.may_produce(digest) or self.secagg_participant.may_produce(digest)
        return is_attached or is_computed or self._executor.has_pool_jobs

    def _create_round_handlers(self, on_statement: OnStatement) -> None:
        """Create the handlers for both round roles and both exchanges."""
        core, services, executor, sender = self._core, self._services, self._executor, self._sender
        mesh, consensus, models, clock = services.mesh, services.consensus, services.models, services.clock
        aggregator_jobs, participant_jobs = services.aggregator_jobs, services.participant_jobs
        dispatch = self._dispatch
        requester = ModelRequester(
            core,
            executor,
            sender,
            self.transfers.downloader,
            jobs=participant_jobs,
            mesh=mesh,
            consensus=consensus,
            random=services.random,
        )
        statements = StatementSender(mesh=mesh, credentials=services.credentials, deliver_locally=on_statement)
        proposer = Proposer(
            core,
            executor,
            consensus=consensus,
            mesh=mesh,
            clock=clock,
            wall_clock=services.wall_clock,
            dispatch=dispatch,
        )
        self.aggregator = AggregatorHandler(
            core,
            executor,
            sender,
            statements=statements,
            proposer=proposer,
            requester=requester,
            jobs=aggregator_jobs,
            mesh=mesh,
            models=models,
            clock=clock,
            dispatch=dispatch,
            on_exchange_message=self._on_decrypted,
        )
        self.participant = ParticipantHandler(
            core,
            executor,
            requester,
            jobs=participant_jobs,
            thread=services.participant_thread,
            mesh=mesh,
            models=models,
            clock=clock,
            dispatch=dispatch,
        )
        self.sealed_aggregator = SealedAggregatorHandler(
            core, executor, sender, jobs=aggregator_jobs, mesh=mesh, models=models, clock=clock, dispatch=dispatch
        )
        self.sealed_participant = SealedParticipantHandler(
            core, executor, sender, jobs=participant_jobs, mesh=mesh, models=models, clock=clock, dispatch=dispatch
        )
        self.secagg_participant = SecAggParticipantHandler(
            core,
            executor,
            self.transfers.shards,
            jobs=services.secagg_jobs,
            share_store=services.share_store,
            mesh=mesh,
            random=services.random,
            clock=clock,
            dispatch=dispatch,
            on_unmasked=self.advance_secagg,
        )
        self.secagg_aggregator = SecAggAggregatorHandler(
            core,
            executor,
            self.secagg_participant,
            self.transfers.shards,
            jobs=services.secagg_jobs,
            mesh=mesh,
            clock=clock,
            dispatch=dispatch,
        )

    def _create_cluster_handlers(self, cluster: Cluster, roll_back: RollBack) -> None:
        """Create the handlers for peer reports, entry validation, protocol upgrades and operator requests."""
        core, services, executor = self._core, self._services, self._executor
        mesh, consensus, credentials, clock = services.mesh, services.consensus, services.credentials, services.clock
        self.peer_reports = PeerReports()
        self.peer_versions = PeerVersions(core, mesh, self.peer_reports)
        self.validation = ValidationHandler(
            core,
            executor,
            cluster,
            self.secagg_participant,
            consensus=consensus,
            credentials=credentials,
            clock=clock,
            wall_clock=services.wall_clock,
            fetch=lambda digest: self._dispatch([FetchModel(digest)]),
        )
        self.upgrade = ProtocolUpgradeHandler(
            core,
            executor,
            cluster,
            consensus=consensus,
            mesh=mesh,
            credentials=credentials,
            clock=clock,
            is_signed=self.validation.may_propose,
        )
        processor = RequestProcessor(
            core,
            cluster,
            consensus=consensus,
            wall_clock=services.wall_clock,
            peer_versions=self.peer_versions,
            roll_back=roll_back,
            validation=self.validation,
            upgrade=self.upgrade,
        )
        self.requests = RequestHandler(
            core,
            executor,
            cluster,
            consensus=consensus,
            mesh=mesh,
            credentials=credentials,
            random=services.random,
            clock=clock,
            peer_versions=self.peer_versions,
            processor=processor,
        )

    def _on_decrypted(self, peer: NodeName, content: ExchangeInput) -> None:
        """Route the decrypted content of an envelope to the handler of its exchange."""
        if isinstance(content, UnmaskShares):
            self.secagg_aggregator.on_unmask_shares(peer, content)
        else:
            self.sealed_aggregator.on_update(content)

    def advance_secagg(self) -> None:
        """Let each role in secure aggregation take its next step."""
        self.secagg_participant.advance()
        self.transfers.shards.advance()
        self.secagg_aggregator.advance()
