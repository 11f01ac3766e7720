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
    """A trust anchor. It certifies one member, by the certificates that have ``subject`` and one of its CAs as issuer.

    Attributes:
        subject: the distinguished name of the member's node certificates (RFC 4514).
        root: the root CA, which is the member's own or its corporate one.
        intermediates: the CAs below the root, each after its issuer.
    """

    subject: Annotated[str, Meta(min_length=1, max_length=1000)]
    root: Certificate
    intermediates: Annotated[tuple[Certificate, ...], Meta(max_length=MAX_INTERMEDIATES)] = ()

    def has_same_root(self, other: "Anchor") -> bool:
        """Return whether the anchors differ at most in their intermediates, which the root's owner controls anyway."""
        return (self.root, self.subject) == (other.root, other.subject)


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
        anchor = self.anchor
        certified = () if anchor is None else (anchor.subject.encode(), anchor.root, *anchor.intermediates)
        return hash_fields((self.address.encode(), self.consensus_key, *certified))


def hash_fields(fields: Iterable[bytes]) -> bytes:
    """Return the SHA-256 hash of the fields' SHA-256 hashes."""
    return hashlib.sha256(b"".join(hashlib.sha256(field).digest() for field in fields)).digest()


def format_fingerprint(digest: bytes) -> str:
    """Return the first 160 bits of a hash, in groups that can be read aloud."""
    digits = digest.hex()[:_FINGERPRINT_DIGITS]
    return " ".join(digits[start : start + 4] for start in range(0, len(digits), 4))


def member_fingerprint(name: NodeName, record: MemberRecord) -> str:
    """Return the fingerprint by which organisations confirm a member file."""
    return format_fingerprint(hash_fields((name.encode(), record.digest)))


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
