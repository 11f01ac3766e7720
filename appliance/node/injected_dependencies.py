"""The node's injectable dependencies: everything that it uses outside its state directory.

Tests pass a different ``Environment`` and an event loop with a virtual clock, to run whole nodes in one process
(``tests/virtual``). Timers and the thread pool come from the event loop, so they need no field here.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random, SystemRandom
from typing import Protocol

from appliance.common.clock import Clock, WallClock, system_clock, wall_clock
from appliance.common.ids import NodeName
from appliance.common.settings import Member
from appliance.crypto.envelope import key_pool
from appliance.crypto.envelope.keys import Suite
from appliance.exchange.job_dependencies import KeyPool, SiteTrainer
from appliance.mesh import mesh
from appliance.mesh.blobs import OpenBlob
from appliance.mesh.message_body import MessageFilter, OnMessage, Spool
from appliance.mesh.tcp import TcpDialer
from appliance.node import service_interfaces
from appliance.node.executor import WorkerThread
from appliance.pki.identity import NodeIdentity
from appliance.site import server
from appliance.storage.evaluations import EvaluationStore
from appliance.storage.models import ModelStore, UpdateStore


class MeshFactory(Protocol):
    """Creates a node's mesh endpoint. Implemented by ``appliance.mesh.mesh.HttpMesh``."""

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
    """Serves the API that this site's trainer connects to. Implemented by ``appliance.site.server.serve_site_api``."""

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
    """Starts a worker thread. Implemented by ``appliance.node.executor.WorkerThread``."""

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
