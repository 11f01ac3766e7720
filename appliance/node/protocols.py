"""Which version of the protocol each member speaks, and so what may be used."""

from appliance.node.conditions import PeerReports
from appliance.node.core import NodeCore
from appliance.node.ports import Mesh
from appliance.words.errors import OperatorError
from appliance.words.ids import NodeName
from appliance.words.protocol import PROTOCOL, news_in
from appliance.words.requests import Change, Finalize, Request
from appliance.words.sites import listed
from appliance.words.studies import Study


class PeerVersions:
    """The committed protocol decides what may be used. What peers tell of their versions only explains an error."""

    def __init__(self, core: NodeCore, mesh: Mesh, conditions: PeerReports) -> None:
        self._core = core
        self._mesh = mesh
        self._conditions = conditions

    def check(self, asked: Study | Request | Change) -> None:
        """Raise OperatorError if the cluster's protocol is too old for what somebody asks for."""
        is_finalize = isinstance(asked, Finalize)
        needs = {f"protocol {PROTOCOL}": PROTOCOL} if is_finalize else news_in(asked)
        for what, since in needs.items():
            if since <= self._core.studies.protocol:
                continue
            if old := {peer for peer in self._mesh.peers if self._mesh.protocols.get(peer, 1) < since}:
                raise OperatorError(self._too_old(what, old))
            if not is_finalize:
                raise OperatorError(f"{what} needs protocol {since}: p2pfl-node member finalize")

    def _too_old(self, what: str, old: set[NodeName]) -> str:
        versions = {peer: said.version for peer, said in self._conditions.newest.items() if peer in old}
        if silent := old - versions.keys():
            return (
                f"{what} is new, and this node has not heard yet which version runs on {listed(silent)}: start "
                "p2pfl-node there, or try again in a minute"
            )
        if len(old) > 1:
            return f"{listed(old)} run versions that don't know {what}: upgrade them first"
        return f"{listed(old)} runs {listed(versions.values())}, which doesn't know {what}: upgrade it first"
