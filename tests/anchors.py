"""Gives test nodes their own trust anchors, in the layout that ``p2pfl-node member`` writes."""

from collections.abc import Iterable
from datetime import datetime
from pathlib import Path

from appliance.cluster.pki.anchors import build_anchor, encode_consensus_key
from appliance.cluster.pki.authority import Authority, certificate_pem, generate_key, key_pem
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.ids import NodeName
from appliance.config.cluster_file import ClusterFile, MemberFile, encode_file, member_file_path
from appliance.config.config import consensus_key_path, member_identity
from appliance.protocol.members import MemberRecord
from appliance.protocol.settings import Member
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.system.files import write_atomically


def create_member(
    directory: Path, name: NodeName, address: Member, *, now: datetime | None = None
) -> tuple[MemberFile, Authority]:
    """Write a member's keys, certificates and member file beside its node.toml, and return the file and its CA."""
    authority, key, consensus_key = Authority.create(name, now=now, is_anchor=True), generate_key(), generate_key()
    certificate, files = authority.issue(name, key.public_key(), now=now), member_identity(directory)
    files.ca.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(files.ca, TrustStore.from_authority(authority).pem, 0o644)
    write_atomically(files.certificate, certificate_pem(certificate), 0o644)
    write_atomically(files.private_key, key_pem(key), 0o600)
    write_atomically(consensus_key_path(directory), key_pem(consensus_key), 0o600)
    anchor = build_anchor(certificate, [authority.certificate])
    file = MemberFile(name=name, record=MemberRecord(address.address, anchor, encode_consensus_key(consensus_key)))
    member_file_path(directory, name).write_bytes(encode_file(file))
    return file, authority


def found(name: str, members: Iterable[MemberFile]) -> ClusterFile:
    founders = {member.name: member.record for member in members}
    return ClusterFile(name=name, founders=founders, protocol=PROTOCOL_VERSION)
