"""All that a node does its work with, named in one place."""

from dataclasses import dataclass

from appliance.evidence.store import EvidenceStore
from appliance.exchange.aggregator import AggregatorJobs
from appliance.exchange.participant import ParticipantJobs
from appliance.exchange.ports import SiteTrainer
from appliance.exchange.sum.keeping import ShareStore
from appliance.exchange.sum.work import SecAggJobs
from appliance.mesh.pki.signatures import ConsensusSigner
from appliance.mesh.pki.statements import StatementVerifier
from appliance.node.credentials import Credentials
from appliance.node.engine import ConsensusEngine
from appliance.node.ports import Mesh, Worker
from appliance.node.training_hours import TrainingHours
from appliance.storage.models import ModelStore
from appliance.words.clock import Clock, WallClock
from appliance.words.random import RandomBytes


@dataclass(frozen=True, slots=True)
class Services:
    """Everything with side effects that a conductor uses; made by the composition root."""

    consensus: ConsensusEngine
    mesh: Mesh
    credentials: Credentials
    signatures: ConsensusSigner
    verifier: StatementVerifier
    models: ModelStore
    participant: Worker
    participant_work: ParticipantJobs
    aggregator: Worker
    aggregator_work: AggregatorJobs
    sums: SecAggJobs
    locks: ShareStore
    evidence: EvidenceStore
    trainer: SiteTrainer
    random: RandomBytes
    clock: Clock
    wall: WallClock
    hours: TrainingHours
