"""The public files that organizations exchange: a member file from each, and the cluster file that combines them."""

import json
from pathlib import Path
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from appliance.cluster.raft.disaster_recovery import RECOVERY_TERM_STEP
from appliance.cluster.raft.hard_state import VoterHistory
from appliance.cluster.raft.membership import Membership, check_size, decode_membership
from appliance.cluster.raft.messages import CertifiedConfigChange
from appliance.cluster.raft.quorum_certificates import VerifyingKeys, Voters
from appliance.common.errors import ConfigurationError, OperatorError, RemoteError
from appliance.common.ids import NodeName, Term
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.members import MemberRecord, format_fingerprint, hash_fields, member_fingerprint, parse_address
from appliance.protocol.settings import ClusterName
from appliance.protocol.versioning import PROTOCOL_VERSION

MAX_FILE_BYTES = 256 * 2**20


class MemberFile(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An organization's public identity."""

    format: Literal["p2pfl-node member 1"] = "p2pfl-node member 1"
    name: NodeName
    record: MemberRecord

    @property
    def fingerprint(self) -> str:
        return member_fingerprint(self.name, self.record)


class ClusterFile(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A cluster's root of trust, and the membership changes that lead from it to the time of an export.

    Attributes:
        founders: the first members that had trust anchors; after a disaster recovery, the member that began it.
        changes: each later change of the voters, as an encoded ``CertifiedConfigChange``.
        is_export: whether a running cluster wrote the file.
        recovery: the number of the disaster recovery that began this history, or 0. It distinguishes two recoveries
            by the same member.
        protocol: the protocol version of the release that wrote the file, so that an earlier release refuses it.
            It has no other effect.
    """

    format: Literal["p2pfl-node cluster 1"] = "p2pfl-node cluster 1"
    name: ClusterName
    founders: Annotated[dict[NodeName, MemberRecord], Meta(min_length=1)]
    changes: tuple[bytes, ...] = ()
    is_export: bool = False
    recovery: Annotated[int, Meta(ge=0, lt=2**62)] = 0
    protocol: Annotated[int, Meta(ge=2, le=PROTOCOL_VERSION)] | UnsetType = UNSET

    @classmethod
    def from_history(cls, name: str, history: VoterHistory, term: Term = 0) -> "ClusterFile":
        """Export a node's voter history, from its first membership with trust anchors on. Raises OperatorError."""
        memberships = [history.first]
        memberships.extend(decode_membership(change.entry) for change in history.changes)

        latest = memberships[-1]
        if not latest.is_anchored:
            raise OperatorError(
                "this cluster has a shared CA, and so no cluster file", remedy="see docs/operations/consortium.md"
            )
        if any(record.accepts_shared_ca for record in latest.anchored_records.values()):
            raise OperatorError("the migration from the shared CA is not complete", remedy="see p2pfl-node status")

        start = next(position for position, membership in enumerate(memberships) if membership.is_anchored)
        changes = tuple(msgspec.msgpack.encode(change) for change in history.changes[start:])
        founders = memberships[start].anchored_records

        # Each disaster recovery moves the term to a later multiple of ``RECOVERY_TERM_STEP``. Founders that accept the
        # shared CA come from a migration, so no recovery began their history.
        is_migrated = any(record.accepts_shared_ca for record in founders.values())
        recovery = 0 if is_migrated else term // RECOVERY_TERM_STEP
        return cls(name=name, founders=founders, changes=changes, is_export=True, recovery=recovery)

    @property
    def fingerprint(self) -> str:
        """The cluster's identity. It covers the name and the founders, so it is the same in every export."""
        fields = [self.name.encode()]
        for name, record in sorted(self.founders.items()):
            fields += [name.encode(), record.digest]
        if self.recovery:
            fields.append(str(self.recovery).encode())
        return format_fingerprint(hash_fields(fields))

    @property
    def history(self) -> VoterHistory:
        """The founders and the changes, which ``verify`` checks."""
        changes = tuple(msgspec.msgpack.decode(change, type=CertifiedConfigChange) for change in self.changes)
        voters: dict[NodeName, str | MemberRecord] = dict(sorted(self.founders.items()))
        first = Membership(voters=voters, learners={}, guarded=True)
        return VoterHistory(first=first, changes=changes)

    @property
    def latest(self) -> Membership:
        """The membership after the last change."""
        history = self.history
        if not history.changes:
            return history.first
        return decode_membership(history.changes[-1].entry)

    @property
    def migration(self) -> Membership:
        """The membership with which a cluster that has a shared CA moves to the founders' anchors."""
        voters: dict[NodeName, str | MemberRecord] = {
            name: msgspec.structs.replace(record, accepts_shared_ca=True)
            for name, record in sorted(self.founders.items())
        }
        return Membership(voters=voters, learners={}, guarded=True)

    def verify(self, keys: VerifyingKeys) -> None:
        """Raise OperatorError unless a quorum of the voters before each change has signed it."""
        history = self.history
        voters = Voters(VoterHistory(first=history.first), keys)
        for change in history.changes:
            try:
                voters.verify_and_add(change)
            except RemoteError as error:
                raise OperatorError(f"it contains {error.reason}") from None

            accepted = voters.history.changes
            if not accepted or accepted[-1] != change:
                raise OperatorError(f"the members did not sign the membership change at entry {change.entry.index}")


File = TypeVar("File", MemberFile, ClusterFile)


def encode_file(file: MemberFile | ClusterFile) -> bytes:
    """Return a file's content, as indented JSON."""
    compact = msgspec.json.encode(file, order="deterministic")
    return msgspec.json.format(compact) + b"\n"


def member_file_path(directory: Path, node: NodeName) -> Path:
    """Return the path of a node's own member file, which is beside its cluster file."""
    return directory / f"{node}.member.json"


def read_member_file(path: Path) -> MemberFile:
    """Read a member file. Its certificates are not parsed. Raises ConfigurationError."""
    file = _read(path, MemberFile, "member")
    _check_records(path, {file.name: file.record})
    return file


def read_cluster_file(path: Path) -> ClusterFile:
    """Read a cluster file. Its certificates are not parsed, nor its signatures verified. Raises ConfigurationError."""
    file = _read(path, ClusterFile, "cluster")
    _check_records(path, file.founders)

    try:
        check_size(file.history.first)
        _check_records(path, file.latest.anchored_records)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, RemoteError):
        raise ConfigurationError(
            f"{path}: its membership changes are damaged", remedy="ask for the file again"
        ) from None
    return file


def _check_records(path: Path, records: dict[NodeName, MemberRecord]) -> None:
    for name, record in records.items():
        try:
            parse_address(record.address)
        except RemoteError:
            raise ConfigurationError(f"{path}: the address of {name} is invalid") from None
        if record.anchor is None:
            raise ConfigurationError(f"{path}: {name} has no trust anchor")


def _read(path: Path, file_type: type[File], kind: str) -> File:
    try:
        with path.open("rb") as stream:
            content = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigurationError(f"{path}: can't be read ({error.strerror})") from None

    try:
        # Unlike msgspec's, this parser accepts a byte order mark and UTF-16, as editors on Windows save them.
        document = json.loads(content, object_pairs_hook=_reject_duplicate_keys)
    except (ValueError, RecursionError):
        raise ConfigurationError(f"{path}: is not a {kind} file, or is incomplete: it is not valid JSON") from None

    file_format = document.get("format") if isinstance(document, dict) else None
    if file_format != f"p2pfl-node {kind} 1":
        if isinstance(file_format, str):
            detail = f"its format is {escape_unprintable(file_format[:40])}"
        else:
            detail = "it has no format"
        raise ConfigurationError(f"{path}: is not a {kind} file that this release can read: {detail}")

    try:
        return msgspec.convert(document, file_type)
    except (msgspec.ValidationError, UnicodeError) as error:
        detail = escape_unprintable(str(error)[:200])
        raise ConfigurationError(f"{path}: is a damaged {kind} file: {detail}") from None


def _reject_duplicate_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("duplicate key")
    return fields
