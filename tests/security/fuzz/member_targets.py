"""Fuzz targets for what other organizations supply: member files, cluster files and trust anchors."""

import contextlib
from pathlib import Path

import msgspec

from appliance.cluster.pki.anchors import find_anchor_error
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import OperatorError, RemoteError
from appliance.config.cluster_file import ClusterFile, encode_file, read_cluster_file, read_member_file
from appliance.node.membership.identities import verify_cluster_file
from appliance.protocol.members import MemberRecord, parse_address

_record_decoder = msgspec.msgpack.Decoder(tuple[MemberRecord, bytes])
_cluster_decoder = msgspec.msgpack.Decoder(ClusterFile)


def member_files(content: bytes, scratch: Path) -> None:
    """Fuzz a member file or cluster file. An accepted one must round-trip.

    A cluster file may also be given as msgpack, in which mutations reach its certificates and changes.
    """
    with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        content = encode_file(_cluster_decoder.decode(content))
    path = scratch / "members.json"
    for read in (read_member_file, read_cluster_file):
        path.write_bytes(content)
        try:
            file = read(path)
        except OperatorError:
            continue
        path.write_bytes(encode_file(file))
        assert read(path).fingerprint == file.fingerprint
        if isinstance(file, ClusterFile):
            with contextlib.suppress(OperatorError):
                verify_cluster_file(file)


def anchor(content: bytes) -> None:
    """Fuzz a member's record, together with the certificate that a peer presents."""
    try:
        record, certificate = _record_decoder.decode(content)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return
    find_anchor_error({"node1": record, "node2": record})
    with contextlib.suppress(RemoteError):
        parse_address(record.address)
    if record.anchor is not None:
        with contextlib.suppress(RemoteError):
            TrustStore((), (), {"node1": record.anchor}).authenticate(certificate)
