"""The base class of the handlers, and the services that they share."""

from dataclasses import dataclass

from appliance.common.clock import Clock
from appliance.federation.rounds.core import NodeCore
from appliance.federation.runtime.callbacks import Dispatch
from appliance.federation.runtime.executor import Executor
from appliance.federation.runtime.service_interfaces import ConsensusEngine, Mesh
from appliance.federation.storage.models import ModelStore


@dataclass(frozen=True, slots=True)
class Context:
    """The services that every handler may use. A handler that needs keys or jobs takes them as separate arguments."""

    core: NodeCore
    executor: Executor
    mesh: Mesh
    consensus: ConsensusEngine
    models: ModelStore
    clock: Clock
    dispatch: Dispatch


class Handler:
    """Executes actions of the core, and reports their results to it. Runs on the event loop."""

    def __init__(self, context: Context) -> None:
        self._core = context.core
        self._executor = context.executor
        self._dispatch = context.dispatch
        self._mesh = context.mesh
        self._consensus = context.consensus
        self._models = context.models
        self._clock = context.clock
