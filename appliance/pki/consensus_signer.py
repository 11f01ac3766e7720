"""Signs consensus messages with the node's key, and verifies peers' signatures against their certificates."""

import contextlib
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import NodeName
from appliance.pki.authority import certificate_pem
from appliance.pki.certificates import X509_ERRORS, get_node_name, verify_signature
from appliance.pki.identity import NodeIdentity
from appliance.pki.trust_store import TrustStore
from appliance.storage.files import write_atomically

_LABEL = b"p2pfl-node/consensus/1\x00"
_MAX_CERTIFICATES_PER_NODE = 8
"""The number of recent X.509 certificates kept per node. Older ones verify votes signed before a key renewal."""


class ConsensusSigner:
    """Implements the ``Signer`` interface of consensus, and persists the node certificates that it receives from peers.

    Expiry and revocation are deliberately ignored: nodes would otherwise disagree on whether a quorum certificate is
    valid. Revoking a node closes its connections; it loses its vote when it is removed from the cluster.

    Args:
        identity, trust: callables that return this node's current identity and trust store.
        file: the certificate cache. No other process may use it.

    Raises StateError if the file can't be read.
    """

    def __init__(
        self, identity: Callable[[], NodeIdentity], trust: Callable[[], TrustStore], cluster: str, file: Path
    ) -> None:
        self._identity = identity
        self._trust = trust
        self._label = _LABEL + cluster.encode() + b"\x00"
        self._file = file
        self.needs_certificates = False
        self._by_node: dict[NodeName, dict[bytes, x509.Certificate]] = {}
        for certificate in _load_certificates(file):
            self._add(get_node_name(certificate) or "", certificate.public_bytes(Encoding.DER), certificate)

    def sign(self, content: bytes) -> bytes:
        """Sign with this node's key."""
        return self._identity().sign_raw(self._label + content)

    def verify(self, node: NodeName, content: bytes, signature: bytes) -> bool:
        """Return whether the signature is valid under any known certificate of the node."""
        self._add_own_certificate()
        certs = self._by_node.get(node, {})
        is_valid = any(verify_signature(cert, signature, self._label + content) for cert in reversed(certs.values()))
        self.needs_certificates |= not is_valid
        return is_valid

    @property
    def certificates(self) -> list[bytes]:
        """All known certificates (DER), for sending to peers."""
        self._add_own_certificate()
        return [cert for certs in self._by_node.values() for cert in certs]

    def _add_own_certificate(self) -> None:
        own = self._identity()
        if own.certificate_der not in self._by_node.get(own.node, {}):
            self.add_certificate(own.certificate_der)

    def add_certificate(self, certificate: bytes) -> None:
        """Add a certificate received from a peer. Raises RemoteError unless the cluster's CA issued it to a node."""
        if any(certificate in certs for certs in self._by_node.values()):
            return
        try:
            parsed = x509.load_der_x509_certificate(certificate)
        except X509_ERRORS:
            raise RemoteError("a malformed certificate") from None
        name = get_node_name(parsed)
        if name is None or self._trust().find_issuer(parsed) is None:
            raise RemoteError("a certificate that this cluster's CA did not issue to a node")
        self._add(name, certificate, parsed)
        with contextlib.suppress(StateError):  # e.g. a full disk; peers resend the certificate after a restart
            certs = [cert for by_der in self._by_node.values() for cert in by_der.values()]
            write_atomically(self._file, b"".join(map(certificate_pem, certs)))

    def _add(self, name: NodeName, certificate: bytes, parsed: x509.Certificate) -> None:
        certs = {**self._by_node.get(name, {}), certificate: parsed}
        newest = sorted(certs, key=lambda cert: certs[cert].not_valid_before_utc)[-_MAX_CERTIFICATES_PER_NODE:]
        self._by_node[name] = {cert: certs[cert] for cert in newest}


def _load_certificates(file: Path) -> list[x509.Certificate]:
    try:
        content = file.read_bytes()
        return x509.load_pem_x509_certificates(content) if content else []
    except FileNotFoundError:
        return []
    except OSError as error:
        raise StateError(f"{file} can't be read ({error.strerror})") from error
    except X509_ERRORS:
        raise StateError(f"{file} is corrupt; remove it: the other nodes will resend their certificates") from None
