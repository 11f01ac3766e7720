"""Signs consensus messages with the node's key, and verifies peers' signatures against their certificates."""

import contextlib
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import NodeName
from appliance.pki.authority import certificate_pem
from appliance.pki.certificates import MALFORMED, has_signed, node_name_of
from appliance.pki.identity import NodeIdentity
from appliance.pki.trust_store import TrustStore
from appliance.storage.files import write_atomically

_LABEL = b"p2pfl-node/consensus/1\x00"
_MOST = 8
"""Certificates retained per node (the newest): older quorum certificates were signed with earlier keys."""


class ConsensusSigner:
    """Implements the signing interface of ``appliance.consensus.interfaces``. Persists the certificates that it learns.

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
        self.unsure = False
        self._known: dict[NodeName, dict[bytes, x509.Certificate]] = {}
        for certificate in _read(file):
            self._add(node_name_of(certificate) or "", certificate.public_bytes(Encoding.DER), certificate)

    def sign(self, content: bytes) -> bytes:
        """Sign with this node's key."""
        return self._identity().sign_raw(self._label + content)

    def has_signed(self, node: NodeName, content: bytes, signature: bytes) -> bool:
        """Return whether the signature is valid under any known certificate of the node."""
        self._know_own()
        known = self._known.get(node, {})
        found = any(has_signed(each, signature, self._label + content) for each in reversed(known.values()))
        self.unsure |= not found
        return found

    @property
    def certificates(self) -> list[bytes]:
        """All known certificates (DER), for sending to peers."""
        self._know_own()
        return [each for known in self._known.values() for each in known]

    def _know_own(self) -> None:
        own = self._identity()
        if own.certificate_der not in self._known.get(own.node, {}):
            self.learn(own.certificate_der)

    def learn(self, certificate: bytes) -> None:
        """Add a certificate received from a peer. Raises RemoteError unless the cluster's CA issued it to a node."""
        if any(certificate in known for known in self._known.values()):
            return
        try:
            parsed = x509.load_der_x509_certificate(certificate)
        except MALFORMED:
            raise RemoteError("a malformed certificate") from None
        name = node_name_of(parsed)
        if name is None or self._trust().issuer_of(parsed) is None:
            raise RemoteError("a certificate that this cluster's CA did not issue to a node")
        self._add(name, certificate, parsed)
        with contextlib.suppress(StateError):  # e.g. a full disk; peers resend the certificate after a restart
            known = [each for found in self._known.values() for each in found.values()]
            write_atomically(self._file, b"".join(map(certificate_pem, known)))

    def _add(self, name: NodeName, certificate: bytes, parsed: x509.Certificate) -> None:
        known = {**self._known.get(name, {}), certificate: parsed}
        newest = sorted(known, key=lambda each: known[each].not_valid_before_utc)[-_MOST:]
        self._known[name] = {each: known[each] for each in newest}


def _read(file: Path) -> list[x509.Certificate]:
    try:
        content = file.read_bytes()
        return x509.load_pem_x509_certificates(content) if content else []
    except FileNotFoundError:
        return []
    except OSError as error:
        raise StateError(f"{file} can't be read ({error.strerror})") from error
    except MALFORMED:
        raise StateError(f"{file} is corrupt; remove it: the other nodes will resend their certificates") from None
