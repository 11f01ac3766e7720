"""What ``test_recovery.py`` shares with other tests."""

import shutil

import msgspec

from appliance.common.ids import NodeName
from appliance.config.config import Config
from appliance.node.membership.disaster_recovery import open_for_recovery
from appliance.protocol.operator_requests import AddMember
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.operators import submit_request


def recover(cluster: Cluster, *survivors: NodeName) -> NodeName:
    """Force a new cluster on the node with the most recent log, and return its name."""
    ends = {}
    for name in survivors:
        with open_for_recovery(_config(cluster, name)) as recovery:
            ends[name] = recovery.recoverable.end
    first = max(survivors, key=lambda name: ends[name])
    with open_for_recovery(_config(cluster, first)) as recovery:
        before = recovery.recoverable.studies.copy()
        recovery.force_new_cluster()
        cluster.invariants.on_recovery(before, recovery.recoverable.studies)
    return first


def _config(cluster: Cluster, name: NodeName) -> Config:
    return msgspec.structs.replace(cluster.configs[name], state=cluster.state_dirs[name])


async def rejoin(cluster: Cluster, first: NodeName, name: NodeName) -> None:
    """Add a node of the old cluster, keeping all of its state except the consensus log."""
    shutil.rmtree(cluster.state_dirs[name] / "consensus")
    before, present = cluster.configs[name].cluster, cluster[first].members().voters.keys()
    members = {each: before.members[each] for each in (*present, name)}
    cluster.configure([name], cluster=msgspec.structs.replace(before, members=members, join=True))
    cluster.start(name)
    if name not in cluster[first].members().learners:
        await add(cluster, first, name)
    await cluster.until(lambda: name in cluster[first].members().voters)


async def add(cluster: Cluster, first: NodeName, name: NodeName) -> None:
    address = cluster.configs[name].cluster.members[name]
    await submit_request(cluster, first, AddMember(name, address.host, address.mesh_port, address.consensus_port))
