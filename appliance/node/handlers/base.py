"""What the two sides of a node call when something follows from their work."""

from collections.abc import Callable, Iterable

from appliance.common.ids import Digest
from appliance.node.core import NodeCore
from appliance.node.services import Services
from appliance.protocol.messages import LeaderStatement
from appliance.rounds.actions import Action

CarryOut = Callable[[Iterable[Action]], None]
"""Takes the actions that follow from an event."""

Hear = Callable[[LeaderStatement], None]
"""Lets this node itself hear what it says to all."""


def ignore(_: object) -> None:
    """Nothing follows from this work."""


# Models that turn out to be lost.


def look_for(digest: Digest, core: NodeCore, shells: Services) -> None:
    """Have a model asked for again if it was found damaged, and so removed, by work that has just failed."""
    if not shells.models.has(digest):
        core.models_dropped(frozenset({digest}))
