"""The node's injectable dependencies: everything that it uses outside its state directory.

Tests pass a different ``Environment`` and an event loop with a virtual clock, to run whole nodes in one process
(``tests/simulated/virtual``). Timers and the thread pool come from the event loop, so they need no field here.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from random import Random, SystemRandom

from appliance.cluster.crypto.envelope import key_pool
from appliance.cluster.crypto.envelope.keys import Suite
from appliance.cluster.mesh.mesh import HttpMesh
from appliance.common.clock import Clock, WallClock, system_clock, wall_clock
from appliance.common.ids import Digest
from appliance.federation.runtime.executor import WorkerThread
from appliance.federation.runtime.job_dependencies import KeyPool, SiteTrainer
from appliance.federation.runtime.service_interfaces import Mesh, Worker
from appliance.node.api.site_server import serve_site_api
from appliance.protocol.study import Study


@dataclass(frozen=True, slots=True)
class Environment:
    """The network, worker threads, trainer, key pool, clocks and randomness. The defaults are the real ones.

    Attributes:
        random: generates secrets, so only tests may replace it with a predictable generator.
        variables: the environment variables with which the process started.
        has_earlier_approval: whether an operator approved a study with release 0.4 or earlier.
        has_approval_file: whether a study has one, next to the configuration file.
        is_refused: whether a refusal of the study with this digest is recorded there.
    """

    mesh: Callable[..., Mesh] = HttpMesh
    worker: Callable[[str], Worker] = WorkerThread
    trainer: Callable[..., AbstractAsyncContextManager[SiteTrainer]] = serve_site_api
    keys: Callable[[int, int, Suite], KeyPool] = key_pool.RsaKeyPool
    clock: Clock = system_clock
    wall: WallClock = wall_clock
    random: Random = field(default_factory=SystemRandom)
    variables: Mapping[str, str] = field(default_factory=os.environ.copy, repr=False)
    has_earlier_approval: Callable[[Study], bool] = field(default=lambda _: False)
    has_approval_file: Callable[[Study], bool] = field(default=lambda _: False)
    is_refused: Callable[[Digest], bool] = field(default=lambda _: False)
