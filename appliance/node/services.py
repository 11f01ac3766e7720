"""The container for a node's I/O services."""

from dataclasses import dataclass

from appliance.common.clock import Clock, WallClock
from appliance.common.random import RandomBytes
from appliance.evidence.store import EvidenceStore
from appliance.exchange.aggregator_jobs import AggregatorJobs
from appliance.exchange.job_dependencies import SiteTrainer
from appliance.exchange.participant_jobs import ParticipantJobs
from appliance.exchange.secagg.jobs import SecAggJobs
from appliance.exchange.secagg.share_store import ShareStore
from appliance.node.credentials import Credentials
from appliance.node.service_interfaces import ConsensusEngine, Mesh, Worker
from appliance.node.training_hours import TrainingHours
from appliance.pki.consensus_signer import ConsensusSigner
from appliance.pki.leader_statements import StatementVerifier
from appliance.storage.models import ModelStore


@dataclass(frozen=True, slots=True)
class Services:
    """All components with side effects. Built in ``wiring`` for the dispatcher and the running node.

    Handlers never receive this container, only the services that they use.
    """

    consensus: ConsensusEngine
    mesh: Mesh
    credentials: Credentials
    signer: ConsensusSigner
    verifier: StatementVerifier
    models: ModelStore
    participant_thread: Worker
    participant_jobs: ParticipantJobs
    aggregator_thread: Worker
    aggregator_jobs: AggregatorJobs
    secagg_jobs: SecAggJobs
    share_store: ShareStore
    evidence: EvidenceStore
    trainer: SiteTrainer
    random: RandomBytes
    clock: Clock
    wall_clock: WallClock
    training_hours: TrainingHours
