"""One life of a virtual node, and what it logs."""

import asyncio
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from random import Random

from appliance.common.ids import NodeName
from appliance.config.config import Config
from appliance.node.node import RunningNode
from tests.virtual.disk import Disk
from tests.virtual.durability import Promises

present_life: ContextVar["Life | None"] = ContextVar("life", default=None)


@dataclass(eq=False)
class Life:
    """One node from a start to its end. What is left of it after its death is cut off from disk and network.

    Attributes:
        context: in which all that the node does happens, so that it is known whose lines are whose.
    """

    name: NodeName
    config: Config
    random: Random
    disk: Disk
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    node: RunningNode | None = None
    promises: Promises | None = None
    task: "asyncio.Task[None] | None" = None
    context: Context = field(default_factory=Context)


@dataclass(frozen=True)
class Line:
    """A line of a node's log."""

    at: float
    node: NodeName
    level: int
    text: str
