"""A member's record in the committed membership: its address, its trust anchor and its consensus key."""

import hashlib
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.protocol.settings import Member

Address = Annotated[str, Meta(max_length=300)]
"""A node's network address: ``"HOST MESH_PORT CONSENSUS_PORT"``."""
Certificate = Annotated[bytes, Meta(max_length=4096)]
"""An X.509 certificate (DER)."""
MAX_INTERMEDIATES = 4
_FINGERPRINT_DIGITS = 40


class Anchor(Struct, frozen=True, forbid_unknown_fields=True):
    """One member's trust anchor. The member's certificates have ``subject``, and one of the anchor's CAs as issuer.

    Attributes:
        subject: the distinguished name of the member's node certificates (RFC 4514).
        root: the root CA, which belongs to the member or to its corporation.
        intermediates: the CAs below the root, each after its issuer.
    """

    subject: Annotated[str, Meta(min_length=1, max_length=1000)]
    root: Certificate
    intermediates: Annotated[tuple[Certificate, ...], Meta(max_length=MAX_INTERMEDIATES)] = ()

    def has_same_root(self, other: "Anchor") -> bool:
        """Return whether the anchors differ at most in their intermediates, which the root's owner controls anyway."""
        return self.root == other.root and self.subject == other.subject


class MemberRecord(Struct, frozen=True, forbid_unknown_fields=True):
    """What the cluster knows of a member. With a shared CA, only a member that has changed its address has a record.

    Attributes:
        anchor: None with a shared CA.
        consensus_key: the public key that verifies the member's votes (P-256, a compressed point). Old votes therefore
            need no certificates. Empty with a shared CA, where the node certificate's key signs the votes.
        accepts_shared_ca: the member may still connect with a certificate of the shared CA, during the migration.
    """

    address: Address
    anchor: Anchor | None = None
    consensus_key: Annotated[bytes, Meta(max_length=33)] = b""
    accepts_shared_ca: bool = False

    @property
    def digest(self) -> bytes:
        """A hash of the address, the consensus key and the anchor."""
        fields = [self.address.encode(), self.consensus_key]
        if self.anchor is not None:
            fields += [self.anchor.subject.encode(), self.anchor.root, *self.anchor.intermediates]
        return hash_fields(fields)


def hash_fields(fields: Iterable[bytes]) -> bytes:
    """Return the SHA-256 hash of the fields' SHA-256 hashes."""
    hashes = [hashlib.sha256(field).digest() for field in fields]
    return hashlib.sha256(b"".join(hashes)).digest()


def format_fingerprint(digest: bytes) -> str:
    """Return the first 160 bits of a hash, in groups that can be read aloud."""
    digits = digest.hex()[:_FINGERPRINT_DIGITS]
    groups = [digits[start : start + 4] for start in range(0, len(digits), 4)]
    return " ".join(groups)


def member_fingerprint(name: NodeName, record: MemberRecord) -> str:
    """Return the fingerprint by which organizations confirm a member file."""
    digest = hash_fields((name.encode(), record.digest))
    return format_fingerprint(digest)


def parse_address(address: Address) -> Member:
    """Parse an address of the consensus log. Raises RemoteError if it is invalid."""
    match address.split(" "):
        case [host, mesh_port, consensus_port] if mesh_port.isdecimal() and consensus_port.isdecimal():
            fields = {"host": host, "mesh_port": int(mesh_port), "consensus_port": int(consensus_port)}
            try:
                return msgspec.convert(fields, Member)
            except msgspec.ValidationError:
                pass
    raise RemoteError("an invalid member address")
