"""Models that turn out to be lost."""

from appliance.node.core import NodeCore
from appliance.node.shells import Services
from appliance.words.ids import Digest


def look_for(digest: Digest, core: NodeCore, shells: Services) -> None:
    """Have a model asked for again if it was found damaged, and so removed, by work that has just failed."""
    if not shells.models.has(digest):
        core.models_dropped(frozenset({digest}))
