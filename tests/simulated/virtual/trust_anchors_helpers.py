"""What ``test_trust_anchors.py`` shares with other tests."""

import msgspec

from appliance.cluster.pki.anchors import encode_consensus_key
from appliance.cluster.pki.authority import Authority, certificate_pem, generate_key, key_pem
from appliance.cluster.pki.trust_store import TrustStore
from appliance.cluster.raft.membership import Membership
from appliance.common.ids import NodeName
from appliance.config.config import consensus_key_path
from appliance.protocol.members import MemberRecord
from appliance.protocol.operator_requests import UpdateMember
from appliance.system.files import write_atomically
from tests.simulated.virtual.cluster import Cluster
from tests.simulated.virtual.consortium import Consortium
from tests.simulated.virtual.operators import submit_request

FOUNDERS = ("node0", "node1", "node2", "node3")


def membership(cluster: Cluster, name: NodeName = "node0") -> Membership:
    return cluster[name]._services.consensus.status().membership


async def found(cluster: Cluster) -> Consortium:
    consortium = Consortium(cluster)
    consortium.found(FOUNDERS)
    cluster.start(*FOUNDERS)
    await cluster.wait_for_round(1)
    return consortium


async def update(cluster: Cluster, name: NodeName, **changes: object) -> MemberRecord:
    record = msgspec.structs.replace(membership(cluster, name).anchored_records[name], **changes)
    await submit_request(cluster, name, UpdateMember(record))
    await cluster.until(lambda: membership(cluster, name).entries[name] == record)
    return record


async def rotate_consensus_key(cluster: Cluster, name: NodeName) -> None:
    path, key = consensus_key_path(cluster.folder / "c" / name), generate_key()
    write_atomically(path, path.read_bytes() + key_pem(key), 0o600)
    await update(cluster, name, consensus_key=encode_consensus_key(key))


def install_certificate(cluster: Cluster, name: NodeName, authority: Authority, subject: NodeName = "") -> None:
    files, key = cluster.configs[name].own_identity, generate_key()
    write_atomically(files.private_key, key_pem(key), 0o600)
    write_atomically(files.certificate, certificate_pem(authority.issue(subject or name, key.public_key())))
    write_atomically(files.ca, TrustStore.from_authority(authority).pem)
