"""A node's TLS identity: its certificate, private key and trusted CAs, validated on load."""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA, EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from appliance.cluster.pki.anchors import find_chain, parse_authorities
from appliance.cluster.pki.authority import certificate_pem, key_pem
from appliance.cluster.pki.certificate_files import explain_rejection
from appliance.cluster.pki.certificates import X509_ERRORS, CertificateError, get_node_name, lifetime_days, warning_days
from appliance.cluster.pki.leader_statements import signed_content
from appliance.cluster.pki.tls import MeshContext, shake_hands
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.settings import Identity
from appliance.system.files import write_atomically
from appliance.system.secret_files import read_file, read_secret

ALPN_STREAM = "p2pfl-lane/1"
"""The ALPN protocol name of a consensus stream."""
ALPN_RELAY = "p2pfl-pass/1"
"""The ALPN protocol name of a relayed or reverse connection."""
ALPN_HTTP = "http/1.1"


class NodeIdentity:
    """The credentials with which a node authenticates. Create it with ``load``, which checks them as a peer would.

    The certificate and key are held in memory, because their files may be replaced at any time, and not atomically.
    """

    def __init__(
        self,
        files: Identity,
        trust: TrustStore,
        ca: x509.Certificate,
        certificate: x509.Certificate,
        key: EllipticCurvePrivateKey,
    ) -> None:
        self.node: NodeName = trust.identify(certificate) or get_node_name(certificate) or ""
        self.anchor = trust.anchors.get(self.node)
        """The member's own trust anchor, as read from the files; None under a shared CA."""
        self.trust = trust
        """The trust store as read from the files. The node may know newer CRLs."""
        self.peer_trust = trust
        """The trust store that authenticates peers."""

        self._chain = [] if self.anchor is None else find_chain(self.anchor, certificate)
        self._certificate = certificate
        self.certificate_der = certificate.public_bytes(Encoding.DER)
        self.expires_at = certificate.not_valid_after_utc
        """The expiry time of the certificate (timezone-aware, UTC)."""
        self.ca_expires_at = ca.not_valid_after_utc
        """The expiry time of the issuing CA's certificate."""
        self.lifetime_days = lifetime_days(certificate)
        self.ca_lifetime_days = lifetime_days(ca)
        self.serial = certificate.serial_number

        self._ca_file = files.ca
        self._files = files
        self._key = key

    @classmethod
    def load(cls, files: Identity, node: NodeName, *, now: datetime | None = None, is_anchored: bool = False) -> Self:
        """Load and validate a node's identity files.

        Args:
            is_anchored: whether the CA is the member's own trust anchor, rather than a CA that the cluster shares.

        Raises:
            OperatorError: names the invalid file and the remedy.
        """
        now = now or datetime.now(UTC)
        if is_anchored:
            certificate = read_certificate(files.certificate)
            trust = TrustStore.read_anchor(files.ca, node, certificate)
        else:
            trust = TrustStore.read(files.ca)
            certificate = read_certificate(files.certificate)

        key = _read_private_key(files.private_key)
        cert_path = files.certificate
        if key.public_key() != certificate.public_key():
            raise OperatorError(
                f"{files.private_key}: this private key does not match the certificate {cert_path}",
                remedy="install the key and certificate that belong together",
            )

        if is_anchored:
            authorities = find_chain(trust.anchors[node], certificate)
        else:
            issuer = trust.find_issuer(certificate)
            authorities = [] if issuer is None else [issuer]
        if not authorities:
            raise OperatorError(
                f"{cert_path}: this certificate is not signed by the CA in {files.ca}; "
                "have the cluster's CA issue one (p2pfl-node pki csr, then pki issue)"
            )

        name = trust.identify(certificate)
        if name != node:
            owner = name or "no node"
            raise OperatorError(
                f"{cert_path}: is the certificate of {owner}, but this node is {node}",
                remedy="correct the key `node` in the configuration, or install this node's certificate",
            )

        for ca in authorities:
            _check_validity_period(files.ca, ca, now)
        _check_validity_period(cert_path, certificate, now)

        first_to_expire = min(authorities, key=lambda ca: ca.not_valid_after_utc)
        identity = cls(files=files, trust=trust, ca=first_to_expire, certificate=certificate, key=key)
        identity._check_tls_can_load()
        if is_anchored:
            identity._check_handshake()
        return identity

    def _check_tls_can_load(self) -> None:
        """Raise OperatorError if OpenSSL can't load this certificate and its key."""
        try:
            self._load_cert_chain(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        except ssl.SSLError as error:
            raise CertificateError(
                self._files.certificate,
                f"TLS can't use this certificate and its key ({error.reason}); have a new one issued "
                "(p2pfl-node pki renew)",
            ) from None

    def _check_handshake(self) -> None:
        """Raise OperatorError if peers would reject this certificate, for example for its extended key usage."""
        try:
            client = self.client_context(self.node, allow_revoked=True)
            server = self.server_context(allow_revoked=True)
            shake_hands(client, server)
        except ssl.SSLError as error:
            if isinstance(error, ssl.SSLCertVerificationError):
                reason = error.verify_message
            else:
                reason = error.reason
            verify_code = getattr(error, "verify_code", None)  # only OpenSSL's own verification errors have a code
            remedy = explain_rejection(verify_code, self._chain)
            raise CertificateError(
                self._files.certificate, f"peers would reject this certificate ({reason}); {remedy}"
            ) from None

    def sign(self, payload: bytes) -> bytes:
        """Sign an encoded ``LeaderStatement``, such as a round announcement (ECDSA P-256, SHA-256).

        The format is specified in docs/internals/protocol.md.
        """
        return self.sign_raw(signed_content(payload))

    def sign_raw(self, content: bytes) -> bytes:
        """Sign content that already begins with its own domain separation label."""
        return self._key.sign(content, ECDSA(SHA256()))

    def days_until_expiry(self, now: datetime | None = None) -> list[tuple[str, Path, float, float]]:
        """Return (owner, path, days until expiry, warning period in days) for the node's and the CA's certificate."""
        now = now or datetime.now(UTC)
        node_days = (self.expires_at - now) / timedelta(days=1)
        ca_days = (self.ca_expires_at - now) / timedelta(days=1)
        return [
            ("this node's", self._files.certificate, node_days, warning_days(self.lifetime_days)),
            ("the authority's", self._files.ca, ca_days, warning_days(self.ca_lifetime_days)),
        ]

    def use_trust_store(self, trust: TrustStore, path: Path) -> None:
        """Use ``trust`` for all TLS contexts created from now on.

        OpenSSL reads the shared CAs and their CRLs from a file, so they are written to ``path``. Raises StateError.
        """
        if trust.authorities:
            write_atomically(path, trust.pem, 0o600)
        self._ca_file = path
        self.peer_trust = trust

    def server_context(self, *, allow_revoked: bool = False) -> ssl.SSLContext:
        """Return the mesh's server-side TLS context: TLS 1.3, requiring the certificate of a node."""
        context = MeshContext(ssl.PROTOCOL_TLS_SERVER)
        context.verify_mode = ssl.CERT_REQUIRED
        # Peers keep their connections for hours, so session tickets would be wasted.
        context.num_tickets = 0
        context.set_alpn_protocols([ALPN_STREAM, ALPN_RELAY, ALPN_HTTP])
        return self._configure(context, allow_revoked=allow_revoked)

    def client_context(self, peer: NodeName = "", *, allow_revoked: bool = False) -> ssl.SSLContext:
        """Return the mesh's client-side TLS context: TLS 1.3, requiring the certificate of one node.

        That node is ``peer`` or, if ``peer`` is empty, the node that a connection's ``server_hostname`` names.
        """
        context = MeshContext(ssl.PROTOCOL_TLS_CLIENT)
        context.peer = peer
        context.check_hostname = not peer and not self.peer_trust.anchors
        return self._configure(context, allow_revoked=allow_revoked)

    def _configure(self, context: MeshContext, *, allow_revoked: bool) -> ssl.SSLContext:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        trust = self.peer_trust
        context.trust = trust
        context.allow_revoked = allow_revoked

        if trust.authorities:
            context.load_verify_locations(cafile=self._ca_file)
        for name, anchor in trust.anchors.items():
            may_be_peer = not context.peer or context.peer == name
            if may_be_peer and parse_authorities(anchor):
                context.load_verify_locations(cadata=anchor.root)  # each peer presents its current intermediates

        # ``MeshContext`` rejects revoked certificates in any case, but only OpenSSL's own check tells the peer why.
        # That check demands an unexpired CRL from each CA, which a trust anchor need not have.
        if not allow_revoked and not trust.anchors:
            context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF
        self._load_cert_chain(context)
        return context

    def _load_cert_chain(self, context: ssl.SSLContext) -> None:
        """Load this node's certificate, intermediate CAs and key into a TLS context. Raises ssl.SSLError."""
        intermediates = self._chain[:-1]  # the last CA is the root
        chain = [self._certificate, *intermediates]
        chain_pem = b"".join(map(certificate_pem, chain))
        with _as_file(chain_pem) as chain_path, _as_file(key_pem(self._key)) as key_path:
            context.load_cert_chain(chain_path, key_path)


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield a read-once path to ``content`` for OpenSSL, which only reads files. It is a pipe, so nothing hits disk."""
    read_fd, write_fd = os.pipe()
    try:
        with os.fdopen(write_fd, "wb") as pipe:
            pipe.write(content)
        yield f"/proc/self/fd/{read_fd}"
    finally:
        os.close(read_fd)


def read_certificate(path: Path) -> x509.Certificate:
    """Read a certificate (PEM). Raises OperatorError if the file can't be read or is not a certificate."""
    try:
        certificate = x509.load_pem_x509_certificate(read_file(path))
        certificate.public_key()  # force parsing, which is lazy
        return certificate
    except X509_ERRORS:
        raise OperatorError(f"{path}: is not a PEM certificate", remedy="install the one that was issued") from None


def _read_private_key(path: Path) -> EllipticCurvePrivateKey:
    content = read_secret(path)
    try:
        key = load_pem_private_key(content, password=None)
    except X509_ERRORS:
        raise OperatorError(
            f"{path}: is not an unencrypted PEM private key", remedy="install this node's key"
        ) from None
    if not isinstance(key, EllipticCurvePrivateKey):
        raise OperatorError(
            f"{path}: is not an elliptic-curve key (P-256)", remedy="create one with p2pfl-node pki csr"
        )
    return key


def _check_validity_period(path: Path, certificate: x509.Certificate, now: datetime) -> None:
    if now > certificate.not_valid_after_utc:
        end = certificate.not_valid_after_utc
        hint = "p2pfl-node pki renew"
        raise CertificateError(path, f"this certificate expired on {end:%Y-%m-%d}; have a new one issued", hint)
    if now < certificate.not_valid_before_utc:
        begin = certificate.not_valid_before_utc
        raise CertificateError(path, f"this certificate is valid only from {begin:%Y-%m-%d %H:%M} UTC; check the clock")
