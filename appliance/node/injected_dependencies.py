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
from appliance.cluster.mesh import mesh
from appliance.cluster.mesh.blobs import OpenBlob
from appliance.cluster.mesh.message_body import MessageFilter, OnMessage, Spool
from appliance.cluster.mesh.tcp import TcpDialer
from appliance.cluster.pki.identity import NodeIdentity
from appliance.common.clock import Clock, WallClock, system_clock, wall_clock
from appliance.common.ids import NodeName
from appliance.federation.runtime import service_interfaces
from appliance.federation.runtime.executor import WorkerThread
from appliance.federation.runtime.job_dependencies import KeyPool, SiteTrainer
from appliance.federation.storage.evaluations import EvaluationStore
from appliance.federation.storage.models import ModelStore, UpdateStore
from appliance.node.api import site_server as server
from appliance.protocol.settings import Member


class MeshFactory(Protocol):
    """Creates a node's mesh endpoint. Implemented by ``appliance.cluster.mesh.mesh.HttpMesh``."""

    def __call__(
        self,
        node: NodeName,
        members: Mapping[NodeName, Member],
        identity: NodeIdentity,
        *,
        max_message_bytes: int,
        on_message: OnMessage,
        clock: Clock,
        wants: MessageFilter,
        spool: Spool,
        open_blob: OpenBlob,
        post_quantum: bool,
        cluster: str,
        tcp: TcpDialer,
        listen: str | None,
    ) -> service_interfaces.Mesh: ...


class TrainerFactory(Protocol):
    """Serves the API that this site's trainer connects to. Implemented by ``api.site_server.serve_site_api``."""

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


class WorkerFactory(Protocol):
    """Starts a worker thread. Implemented by ``appliance.federation.runtime.executor.WorkerThread``."""

    def __call__(self, name: str) -> service_interfaces.Worker: ...


@dataclass(frozen=True, slots=True)
class Environment:
    """The network, worker threads, trainer, key pool, clocks and randomness. The defaults are the real ones.

    Attributes:
        random: generates secrets, so only tests may replace it with a predictable generator.
        variables: the environment variables with which the process started.
    """

    mesh: MeshFactory = mesh.HttpMesh
    worker: WorkerFactory = WorkerThread
    trainer: TrainerFactory = server.serve_site_api
    keys: Callable[[int, int, Suite], KeyPool] = key_pool.RsaKeyPool
    clock: Clock = system_clock
    wall: WallClock = wall_clock
    random: Random = field(default_factory=SystemRandom)
    variables: Mapping[str, str] = field(default_factory=os.environ.copy, repr=False)
