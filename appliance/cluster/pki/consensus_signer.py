"""Signs and verifies votes: with the members' consensus keys or, under a shared CA, with their certificates' keys."""

import contextlib
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from appliance.cluster.pki.authority import certificate_pem
from appliance.cluster.pki.certificates import X509_ERRORS, get_node_name, parse_peer_certificate, verify_signature
from appliance.cluster.pki.consensus_keys import ConsensusKeys, VoteVerifier, vote_label
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import NodeName
from appliance.system.files import write_atomically

_MAX_CERTIFICATES_PER_NODE = 8
"""The number of recent X.509 certificates kept per node. Older ones verify votes signed before a key renewal."""


class ConsensusSigner:
    """Implements the ``SigningKeys`` of consensus, and persists the node certificates that it receives from peers.

    Expiry and revocation are deliberately ignored: nodes would otherwise disagree on whether a quorum certificate is
    valid. Revoking a node closes its connections; it loses its vote when it is removed from the cluster.

    Args:
        identity, trust: callables that return this node's identity under the shared CA, if any, and its trust store.
        keys: this member's consensus keys, if it has a trust anchor.
        file: the certificate cache. No other process may use it.

    Raises StateError if the file can't be read.
    """

    def __init__(
        self,
        identity: Callable[[], NodeIdentity | None],
        trust: Callable[[], TrustStore],
        cluster: str,
        file: Path,
        keys: ConsensusKeys | None = None,
    ) -> None:
        self._identity = identity
        self._trust = trust
        self._keys = keys
        self._verifier = VoteVerifier(cluster)
        self._label = vote_label(cluster)
        self._renewals = 0
        self._file = file
        self.needs_certificates = False
        """Set when a signature could not be verified, possibly because a certificate is missing."""

        self._by_node: dict[NodeName, dict[bytes, x509.Certificate]] = {}
        for certificate in _load_certificates(file):
            name = get_node_name(certificate) or ""
            self._cache_certificate(name, certificate.public_bytes(Encoding.DER), certificate)

    @property
    def generation(self) -> int:
        """A number that changes with the shared CAs, and with each renewed certificate."""
        return hash((self._trust().authorities, self._renewals))

    def can_sign(self, key: bytes) -> bool:
        """Return whether this node has the consensus key ``key`` or, if it is empty, a certificate of the shared CA."""
        if not key:
            return self._identity() is not None
        if self._keys is None:
            return False
        return self._keys.find(key) is not None

    def sign(self, content: bytes, key: bytes = b"") -> bytes:
        """Sign with the consensus key ``key`` or, if it is empty, the certificate's key. ``can_sign`` must hold."""
        if key and self._keys is not None:
            private_key = self._keys.find(key)
            if private_key is not None:
                return private_key.sign(self._label + content, ECDSA(SHA256()))

        identity = self._identity()
        assert identity is not None  # noqa: S101 - see can_sign
        return identity.sign_raw(self._label + content)

    def verify(self, node: NodeName, content: bytes, signature: bytes, key: bytes = b"") -> bool:
        """Return whether the signature is valid under ``key`` or, if ``key`` is empty, any certificate of the node."""
        if key:
            return self._verifier.verify(node, content, signature, key)

        self._add_own_certificate()
        certs = self._by_node.get(node, {})
        for cert in reversed(certs.values()):  # the newest first
            if verify_signature(cert, signature, self._label + content):
                return True

        self.needs_certificates = True
        return False

    @property
    def certificates(self) -> list[bytes]:
        """All known certificates (DER), including the certificates that retired CAs have issued."""
        self._add_own_certificate()
        certificates: list[bytes] = []
        for by_der in self._by_node.values():
            certificates += by_der.keys()
        return certificates

    @property
    def trusted_certificates(self) -> list[bytes]:
        """The known certificates (DER) of the shared CAs that are still trusted, for sending to peers."""
        self._add_own_certificate()
        trust = self._trust()
        trusted: list[bytes] = []
        for by_der in self._by_node.values():
            trusted += [der for der, cert in by_der.items() if trust.find_issuer(cert)]
        return trusted

    def _add_own_certificate(self) -> None:
        own = self._identity()
        if own is None or not self._trust().authorities:
            return
        if own.certificate_der not in self._by_node.get(own.node, {}):
            self.add_certificate(own.certificate_der)

    def add_certificate(self, certificate: bytes) -> None:
        """Add a certificate received from a peer. Raises RemoteError unless the cluster's CA issued it to a node."""
        if not self._trust().authorities:
            return  # no shared CA is left; the sender has yet to complete the migration to trust anchors
        if any(certificate in certs for certs in self._by_node.values()):
            return

        parsed = parse_peer_certificate(certificate, "a malformed certificate")
        name = get_node_name(parsed)
        if name is None or self._trust().find_issuer(parsed) is None:
            raise RemoteError("a certificate that this cluster's CA did not issue to a node")

        known = self._by_node.get(name, {})
        # ECDSA signatures are malleable, so anybody could fill the cache with variants of one certificate.
        if any(cert.tbs_certificate_bytes == parsed.tbs_certificate_bytes for cert in known.values()):
            return

        self._cache_certificate(name, certificate, parsed)
        is_kept = certificate in self._by_node[name]
        if known and is_kept:
            self._renewals += 1

        with contextlib.suppress(StateError):  # e.g. a full disk; peers resend the certificate after a restart
            self._save()

    def _save(self) -> None:
        pem_blocks: list[bytes] = []
        for by_der in self._by_node.values():
            pem_blocks += [certificate_pem(cert) for cert in by_der.values()]
        write_atomically(self._file, b"".join(pem_blocks))

    def _cache_certificate(self, name: NodeName, certificate: bytes, parsed: x509.Certificate) -> None:
        """Add a certificate (DER, and parsed) of a node, and keep only the node's newest certificates."""
        by_der = dict(self._by_node.get(name, {}))
        by_der[certificate] = parsed

        oldest_first = sorted(by_der, key=lambda der: by_der[der].not_valid_before_utc)
        newest = oldest_first[-_MAX_CERTIFICATES_PER_NODE:]
        self._by_node[name] = {der: by_der[der] for der in newest}


def _load_certificates(file: Path) -> list[x509.Certificate]:
    try:
        content = file.read_bytes()
        return x509.load_pem_x509_certificates(content) if content else []
    except FileNotFoundError:
        return []
    except OSError as error:
        raise StateError(f"{file} can't be read ({error.strerror})") from error
    except X509_ERRORS:
        raise StateError(
            f"{file} is corrupt", remedy="remove it: the other nodes will resend their certificates"
        ) from None
