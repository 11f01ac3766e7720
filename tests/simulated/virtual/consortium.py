"""Virtual clusters in which each member has its own trust anchor."""

import re
from collections.abc import Iterable

import msgspec

from appliance.cluster.pki.authority import Authority
from appliance.common.ids import NodeName
from appliance.config.cluster_file import ClusterFile, MemberFile, encode_file
from appliance.config.config import load
from appliance.protocol.operator_requests import AdmitMember
from tests.anchors import create_member, found
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.operators import submit_request


class Consortium:
    """The member files and CAs of a cluster's nodes. Create it before they start, or migrate them with ``join``."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.name = next(iter(cluster.configs.values())).cluster.name
        self.members: dict[NodeName, MemberFile] = {}
        self.authorities: dict[NodeName, Authority] = {}
        for name in cluster.configs:
            self.create_member(name)

    def create_member(self, name: NodeName) -> MemberFile:
        directory, address = self.cluster.folder / "c" / name, self.cluster.configs[name].me
        self.members[name], self.authorities[name] = create_member(directory, name, address)
        return self.members[name]

    def found(self, founders: Iterable[NodeName] = (), *, migrates: bool = False) -> ClusterFile:
        """Make the cluster file, and join with it at each founder."""
        names = list(founders or self.members)
        file = found(self.name, [self.members[name] for name in names])
        for name in names:
            self.join(name, file, migrates=migrates)
        return file

    def join(self, name: NodeName, file: ClusterFile, *, migrates: bool = False) -> None:
        """Configure a node with a cluster file. It takes effect at the next start."""
        directory = self.cluster.folder / "c" / name
        (directory / "cluster.json").write_bytes(encode_file(file))
        text = (directory / "node.toml").read_text()
        if "cluster.json" not in text:
            if not migrates:
                text = re.sub(r"(?m)^\[(cluster\.members\..*|identity)\]\n(\w.*\n)*", "", text)
            (directory / "node.toml").write_text(text.replace("[cluster]\n", '[cluster]\nfile = "cluster.json"\n'))
        config = load(directory / "node.toml")
        self.cluster.configure([name], cluster=config.cluster, identity=config.identity)

    def export(self, name: NodeName) -> ClusterFile:
        return msgspec.json.decode(self.cluster[name].cluster_file(), type=ClusterFile)

    async def admit(self, name: NodeName, by: Iterable[NodeName], **options: bool) -> None:
        request = msgspec.structs.replace(AdmitMember(name, self.members[name].record), **options)
        for voter in by:
            await submit_request(self.cluster, voter, request)
