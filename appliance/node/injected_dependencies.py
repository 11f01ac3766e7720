"""The node's injectable dependencies: everything that it uses outside its state directory.

Tests pass a different ``Environment`` and an event loop with a virtual clock, to run whole nodes in one process
(``tests/simulated/virtual``). Timers and the thread pool come from the event loop, so they need no field here.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random, SystemRandom
from typing import Protocol

from appliance.cluster.crypto.envelope import key_pool
from appliance.cluster.crypto.envelope.keys import Suite
from appliance.cluster.mesh.blobs import OpenBlob
from appliance.cluster.mesh.mesh import HttpMesh
from appliance.cluster.mesh.message_body import MessageFilter, OnMessage, Spool
from appliance.cluster.mesh.tcp import TcpDialer
from appliance.cluster.pki.identity import NodeIdentity
from appliance.common.clock import Clock, WallClock, system_clock, wall_clock
from appliance.common.ids import Digest, NodeName
from appliance.consent.approvals import VariantApproval
from appliance.consent.publications import Published
from appliance.federation.runtime.job_dependencies import KeyPool, SiteTrainer
from appliance.federation.runtime.service_interfaces import Mesh, Worker
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.federation.storage.models import ModelStore
from appliance.federation.storage.updates import UpdateStore
from appliance.node.api.site_server import serve_site_api
from appliance.node.hung_disk import probe_disk
from appliance.node.participant_aggregator_threads import WorkerThread
from appliance.protocol.settings import Member
from appliance.protocol.study import Study


class MeshFactory(Protocol):
    """Creates a node's mesh. ``HttpMesh`` describes the arguments."""

    def __call__(
        self,
        node: NodeName,
        members: Mapping[NodeName, Member],
        identity: NodeIdentity,
        *,
        max_message_bytes: int,
        on_message: OnMessage,
        clock: Clock,
        message_filter: MessageFilter,
        spool: Spool,
        open_blob: OpenBlob,
        post_quantum: bool,
        cluster: str,
        tcp: TcpDialer,
        listen: str | None,
    ) -> Mesh: ...


class TrainerFactory(Protocol):
    """Connects a node to its site's trainer for the duration of a context, as ``serve_site_api`` does."""

    def __call__(
        self,
        models: ModelStore,
        updates: UpdateStore,
        evaluations: EvaluationStore,
        *,
        state: Path,
        max_bytes: int | None,
        clock: Clock,
    ) -> AbstractAsyncContextManager[SiteTrainer]: ...


@dataclass(frozen=True, slots=True)
class Environment:
    """The network, worker threads, trainer, key pool, clocks and randomness. The defaults are the real ones.

    Attributes:
        random: generates secrets, so only tests may replace it with a predictable generator.
        variables: the environment variables with which the process started.
        read_variant_approval: reads the approval of the variants of the study with this digest.
        read_published: reads the descriptions of datasets that the operator has published.
        has_earlier_approval: whether an operator approved a study before datasets with one file shared a budget.
        has_approval_file: whether a study has an approval file next to the configuration file.
        has_repeat_file: whether an operator allows the study with this digest to repeat a sum; see ``Approvals``.
        is_refused: whether a refusal of the study with this digest is recorded next to the configuration file.
    """

    mesh: MeshFactory = HttpMesh
    worker: Callable[[str], Worker] = WorkerThread
    trainer: TrainerFactory = serve_site_api
    keys: Callable[[int, int, Suite], KeyPool] = key_pool.RsaKeyPool
    probe_disk: Callable[[Path], None] = field(default=probe_disk)
    clock: Clock = system_clock
    wall: WallClock = wall_clock
    random: Random = field(default_factory=SystemRandom)
    variables: Mapping[str, str] = field(default_factory=os.environ.copy, repr=False)
    read_variant_approval: Callable[[Digest], VariantApproval | None] = field(default=lambda _: None)
    read_published: Callable[[], Published] = Published
    has_earlier_approval: Callable[[Study], bool] = field(default=lambda _: False)
    has_approval_file: Callable[[Study], bool] = field(default=lambda _: False)
    has_repeat_file: Callable[[Digest], bool] = field(default=lambda _: False)
    is_refused: Callable[[Digest], bool] = field(default=lambda _: False)
