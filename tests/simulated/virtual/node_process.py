"""The simulated process of a virtual node, and its log lines."""

import asyncio
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from random import Random

from appliance.common.ids import NodeName
from appliance.config.config import Config
from appliance.node.node import RunningNode
from tests.simulated.virtual.disk import Disk
from tests.simulated.virtual.durability import DurabilityChecker

current_process: ContextVar["VirtualProcess | None"] = ContextVar("life", default=None)


@dataclass(eq=False)
class VirtualProcess:
    """One run of a node, from start to exit. After a kill, its remaining tasks are cut off from disk and network.

    Attributes:
        context: the context in which all of the node's code runs, so that log lines are attributed to it.
    """

    name: NodeName
    config: Config
    random: Random
    disk: Disk
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    node: RunningNode | None = None
    durability: DurabilityChecker | None = None
    task: "asyncio.Task[None] | None" = None
    context: Context = field(default_factory=Context)


@dataclass(frozen=True)
class LogLine:
    """A line of a node's log."""

    at: float
    node: NodeName
    level: int
    text: str
