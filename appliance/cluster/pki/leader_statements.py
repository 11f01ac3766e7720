"""Verifies leader statements: the leader's broadcasts, such as round announcements and model proposals.

The leader signs them with its node key, so no peer can impersonate it.
"""

from collections import OrderedDict
from collections.abc import Iterable

from cryptography import x509

from appliance.cluster.pki.certificates import is_valid_at, parse_peer_certificate, verify_signature
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.clock import WallClock, wall_clock
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName
from appliance.protocol.messages import LeaderStatement, SignedStatement, decode_statement

_SIGNATURE_LABEL = b"p2pfl-node/statement/1\x00"
_CACHE_SIZE = 64


def signed_content(payload: bytes) -> bytes:
    """Return the bytes to sign for a statement: a domain separation label followed by the payload.

    The same key signs TLS handshakes; the label prevents one kind of signature from being reused as the other.
    """
    return _SIGNATURE_LABEL + payload


class StatementVerifier:
    """Verifies leader statements against the cluster's CAs and membership.

    Args:
        trust: the trusted CAs and their CRLs.
        members: the names of the nodes that may be leader.
        clock: the wall clock, for checking certificate validity.
    """

    def __init__(
        self,
        trust: TrustStore,
        cluster: str,
        members: Iterable[NodeName],
        clock: WallClock = wall_clock,
    ) -> None:
        self._trust = trust
        self._cluster = cluster
        self._members = frozenset(members)
        self._clock = clock
        self._cache: OrderedDict[bytes, tuple[NodeName, x509.Certificate]] = OrderedDict()

    def set_trust(self, trust: TrustStore) -> None:
        """Replace the trust store."""
        self._trust = trust
        self._cache.clear()

    def set_members(self, members: Iterable[NodeName]) -> None:
        """Replace the set of nodes whose statements are accepted."""
        self._members = frozenset(members)
        self._cache.clear()

    def verify(self, signed: SignedStatement) -> tuple[NodeName, LeaderStatement]:
        """Verify a signed statement, and return its signer and the decoded statement.

        This does not check that the signer is the leader of the statement's term; the caller must do that.

        Raises:
            RemoteError: the certificate is untrusted, not currently valid or not a member's; the signature is invalid;
                or the statement is for another cluster or names a leader other than its signer.
        """
        name = self.verify_signature(signed.certificate, signed.signature, signed_content(signed.payload))

        statement = decode_statement(signed.payload)
        if statement.cluster != self._cluster:
            raise RemoteError(f"statement: {name} signed it for another cluster")
        if statement.leader != name:
            raise RemoteError(f"statement: {name} signed it, but it names another leader")
        return name, statement

    def verify_signature(self, der: bytes, signature: bytes, content: bytes) -> NodeName:
        """Return the member that has signed ``content`` with this certificate. Raises RemoteError."""
        name, certificate = self._verify_certificate(der)
        if not is_valid_at(certificate, self._clock()):
            raise RemoteError(f"statement: the certificate of {name} is expired or not yet valid")
        if not verify_signature(certificate, signature, content):
            raise RemoteError(f"statement: the signature of {name} is invalid")
        return name

    def _verify_certificate(self, der: bytes) -> tuple[NodeName, x509.Certificate]:
        """Return the member that a certificate stands for, and the parsed certificate. Raises RemoteError.

        Only accepted certificates are cached, so rejected certificates can't evict them.
        """
        cached = self._cache.get(der)
        if cached is not None:
            self._cache.move_to_end(der)
            return cached

        certificate = parse_peer_certificate(der, "statement: its certificate is not valid DER")
        if self._trust.is_revoked(certificate):
            raise RemoteError("statement: its certificate is revoked")
        name = self._trust.identify(certificate)
        if name is None or name not in self._members:
            raise RemoteError("statement: its certificate was not issued to a member by this cluster's CA")

        self._cache[der] = name, certificate
        if len(self._cache) > _CACHE_SIZE:
            self._cache.popitem(last=False)
        return name, certificate
