"""What ``test_cluster_checks.py`` shares with other tests."""

from dataclasses import dataclass, field
from typing import Any, cast

import msgspec

from appliance.common.errors import OperatorError
from appliance.demo.cluster import LocalCluster
from appliance.node.status.history import RoleChange
from appliance.sdk.views.models import LineageEntry, ModelView
from appliance.sdk.views.status import NodeView, Status, UpdateView
from appliance.sdk.views.studies import StudyView
from tests.unit.node.api.fake import DIGEST, STATUS

PEERS = {"node0", "node1", "node2"}


@dataclass
class Node:
    """A fake node process with a scripted status, lineage and election history."""

    name: str
    leader: str | None = "node1"
    down: frozenset[str] = frozenset()
    version: int | None = 3
    responds: bool = True
    models: list[LineageEntry] = field(default_factory=list)
    elections: list[RoleChange] = field(default_factory=list)
    update: UpdateView | None = STATUS.update
    training: str | None = None
    studies: list[StudyView] = field(default_factory=list)

    def status(self) -> Status | None:
        peers: dict[str, Any] = {peer: "down" if peer in self.down else "up" for peer in PEERS - {self.name}}
        model = None if self.version is None else ModelView(self.version, DIGEST, 0.9, 0.1)
        nodes = {**STATUS.nodes, self.name: NodeView(training=self.training)}
        training = {"update": self.update, "nodes": nodes, "studies": self.studies}
        status = msgspec.structs.replace(
            STATUS, node=self.name, leader=self.leader, peers=peers, model=model, **training
        )
        return status if self.responds else None

    def lineage(self) -> list[LineageEntry]:
        if not self.responds:
            raise OperatorError("no response")
        return self.models


def cluster(*changed: Node) -> LocalCluster:
    nodes = {name: Node(name) for name in sorted(PEERS)} | {node.name: node for node in changed}
    return LocalCluster(cast(Any, list(nodes.values())))
