"""What ``test_members.py`` shares with other tests."""

import msgspec

from appliance.common.ids import NodeName
from appliance.protocol.operator_requests import AddMember
from tests.simulated.virtual.cluster import Cluster


def configure_as_joining(cluster: Cluster, new: NodeName) -> AddMember:
    """Configure a node as joining, and remove it from the others' configuration. Return the request that adds it."""
    settings = cluster.configs[new].cluster
    others = {name: member for name, member in settings.members.items() if name != new}
    cluster.configure(others, cluster=msgspec.structs.replace(settings, members=others))
    cluster.configure([new], cluster=msgspec.structs.replace(settings, join=True))
    address = settings.members[new]
    return AddMember(new, address.host, address.mesh_port, address.consensus_port)
