"""What a node reaches beside its own folder: parameters of the composition root.

A test hands over another ``Environment`` and an event loop whose clock jumps: whole nodes then run in one process, on
virtual time (``tests/virtual``). Timers and spare threads come from the event loop, and need no parameter.
"""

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
from appliance.exchange.interfaces import KeyPool, SiteTrainer
from appliance.mesh import mesh
from appliance.mesh.server import OnMessage, Spool, Wants
from appliance.node import executor as worker
from appliance.node import interfaces
from appliance.pki.identity import NodeIdentity
from appliance.site import server
from appliance.storage.evaluations import EvaluationStore
from appliance.storage.models import ModelStore, UpdateStore


class MakeMesh(Protocol):
    """Makes a node's place in the mesh, as ``appliance.mesh.mesh.HttpMesh`` does."""

    def __call__(
        self,
        node: NodeName,
        members: Mapping[NodeName, Member],
        identity: NodeIdentity,
        *,
        max_message_bytes: int,
        on_message: OnMessage,
        clock: Clock,
        wants: Wants,
        spool: Spool,
        cluster: str,
    ) -> interfaces.Mesh: ...


class MakeTrainer(Protocol):
    """Lets this site's trainer in, as ``appliance.site.server.site_api`` does."""

    def __call__(
        self,
        models: ModelStore,
        updates: UpdateStore,
        judgements: EvaluationStore,
        *,
        state: Path,
        most_bytes: int,
        clock: Clock,
    ) -> AbstractAsyncContextManager[SiteTrainer]: ...


class MakeWorker(Protocol):
    """Starts a thread, as ``appliance.node.executor.WorkerThread`` does."""

    def __call__(self, name: str) -> interfaces.Worker: ...


@dataclass(frozen=True, slots=True)
class Environment:
    """The network, the threads, the trainer, the key maker, clocks and randomness; by default the real ones.

    Attributes:
        random: protects secrets, so only a test may replace it by a predictable one.
    """

    mesh: MakeMesh = mesh.HttpMesh
    worker: MakeWorker = worker.WorkerThread
    trainer: MakeTrainer = server.site_api
    keys: Callable[[int, int, Suite], KeyPool] = key_pool.RsaKeyPool
    clock: Clock = system_clock
    wall: WallClock = wall_clock
    random: Random = field(default_factory=SystemRandom)
