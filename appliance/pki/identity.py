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

from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.settings import Identity
from appliance.pki.authority import certificate_pem, key_pem
from appliance.pki.certificates import MALFORMED, node_name_of
from appliance.pki.leader_statements import signed_content
from appliance.pki.trust_store import TrustStore
from appliance.storage.files import write_atomically
from appliance.storage.secret_files import read_file, read_guarded

LANE, PASS, POST = "p2pfl-lane/1", "p2pfl-pass/1", "http/1.1"
"""ALPN protocol names: a consensus stream, a relayed or reverse connection, and HTTP."""


class NodeIdentity:
    """The credentials with which a node authenticates. Create it with ``load``, which rejects what peers would reject.

    The certificate and key are held in memory, because their files may be replaced at any time, and not atomically.
    """

    def __init__(
        self,
        files: Identity,
        trust: TrustStore,
        authority: x509.Certificate,
        certificate: x509.Certificate,
        key: EllipticCurvePrivateKey,
    ) -> None:
        self.node: NodeName = node_name_of(certificate) or ""
        self.trust = trust
        """The trust store as read from the files. The node may know newer CRLs."""
        self._certificate = certificate
        self.certificate_der = certificate.public_bytes(Encoding.DER)
        self.expires_at = certificate.not_valid_after_utc
        """The expiry time of the certificate (timezone-aware, UTC)."""
        self.authority_expires_at = authority.not_valid_after_utc
        """The expiry time of the issuing CA's certificate."""
        self.serial = certificate.serial_number
        self._trusted = files.ca
        self._files = files
        self._key = key

    @classmethod
    def load(cls, files: Identity, node: NodeName, *, now: datetime | None = None) -> Self:
        """Load and validate a node's identity files.

        Raises:
            OperatorError: names the invalid file and the remedy.
        """
        now = now or datetime.now(UTC)
        trust = TrustStore.read(files.ca)
        certificate = read_certificate(files.certificate)
        key = _private_key(files.private_key)
        place = files.certificate
        if key.public_key() != certificate.public_key():
            raise OperatorError(
                f"{files.private_key}: this private key does not match the certificate {place}; "
                "install the key and certificate that belong together"
            )
        authority = trust.issuer_of(certificate)
        if authority is None:
            raise OperatorError(
                f"{place}: this certificate is not signed by the CA in {files.ca}; "
                "have the cluster's CA issue one (p2pfl-node pki csr, then pki issue)"
            )
        name = node_name_of(certificate)
        if name != node:
            raise OperatorError(
                f"{place}: is the certificate of {name or 'no node'}, but this node is {node}; "
                "correct the key `node` in the configuration, or install this node's certificate"
            )
        for file, holder in ((files.ca, authority), (place, certificate)):
            _check_time(file, holder, now)
        identity = cls(files, trust, authority, certificate, key)
        try:
            identity._show(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        except ssl.SSLError as error:
            raise OperatorError(
                f"{place}: TLS can't use this certificate and its key ({error.reason}); have a new one issued "
                "(p2pfl-node pki renew)"
            ) from None
        return identity

    def sign(self, payload: bytes) -> bytes:
        """Sign an encoded leader statement (ECDSA P-256, SHA-256; docs/internals/protocol.md)."""
        return self.sign_raw(signed_content(payload))

    def sign_raw(self, content: bytes) -> bytes:
        """Sign content that already begins with its own domain separation label."""
        return self._key.sign(content, ECDSA(SHA256()))

    def days_left(self, now: datetime | None = None) -> list[tuple[str, Path, float]]:
        """Return (owner, path, days until expiry) for the node certificate and for the CA certificate."""
        now = now or datetime.now(UTC)
        ends = (
            ("this node's", self._files.certificate, self.expires_at),
            ("the authority's", self._files.ca, self.authority_expires_at),
        )
        return [(whose, path, (end - now) / timedelta(days=1)) for whose, path, end in ends]

    def rely_on(self, trust: TrustStore, path: Path) -> None:
        """Use ``trust`` for all TLS contexts created from now on.

        OpenSSL reads it from a file, so it is written to ``path``. Raises StateError.
        """
        write_atomically(path, trust.pem, 0o600)
        self._trusted = path

    def server_context(self) -> ssl.SSLContext:
        """Return the mesh's server-side TLS context: TLS 1.3, requiring a client certificate from a trusted CA."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.verify_mode = ssl.CERT_REQUIRED
        # Peers keep their connections for hours, so session tickets would be wasted.
        context.num_tickets = 0
        context.set_alpn_protocols([LANE, PASS, POST])
        return self._equip(context)

    def client_context(self, *, takes_revoked: bool = False) -> ssl.SSLContext:
        """Return the mesh's client-side TLS context: TLS 1.3, and the peer's certificate must match the dialed name."""
        context = self._equip(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        if takes_revoked:
            context.verify_flags &= ~ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF
        return context

    def _equip(self, context: ssl.SSLContext) -> ssl.SSLContext:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_verify_locations(cafile=self._trusted)
        context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF
        self._show(context)
        return context

    def _show(self, context: ssl.SSLContext) -> None:
        """Load this node's certificate and key into a TLS context. Raises ssl.SSLError."""
        with _as_file(certificate_pem(self._certificate)) as certificate, _as_file(key_pem(self._key)) as key:
            context.load_cert_chain(certificate, key)


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield a read-once path to ``content`` for OpenSSL, which only reads files. It is a pipe, so nothing hits disk."""
    reading, writing = os.pipe()
    try:
        with os.fdopen(writing, "wb") as pipe:
            pipe.write(content)
        yield f"/proc/self/fd/{reading}"
    finally:
        os.close(reading)


def read_certificate(path: Path) -> x509.Certificate:
    """Read a certificate (PEM). Raises OperatorError if the file can't be read or is not a certificate."""
    try:
        certificate = x509.load_pem_x509_certificate(read_file(path))
        certificate.public_key()  # force parsing, which is lazy
        return certificate
    except MALFORMED:
        raise OperatorError(f"{path}: is not a PEM certificate; install the one that was issued") from None


def _private_key(path: Path) -> EllipticCurvePrivateKey:
    content = read_guarded(path)
    try:
        key = load_pem_private_key(content, None)
    except MALFORMED:
        raise OperatorError(f"{path}: is not an unencrypted PEM private key; install this node's key") from None
    if not isinstance(key, EllipticCurvePrivateKey):
        raise OperatorError(f"{path}: is not an elliptic-curve key (P-256); create one with p2pfl-node pki csr")
    return key


def _check_time(path: Path, certificate: x509.Certificate, now: datetime) -> None:
    if now > certificate.not_valid_after_utc:
        end = certificate.not_valid_after_utc
        raise OperatorError(f"{path}: this certificate expired on {end:%Y-%m-%d}; have a new one issued (pki issue)")
    if now < certificate.not_valid_before_utc:
        begin = certificate.not_valid_before_utc
        raise OperatorError(f"{path}: this certificate is valid only from {begin:%Y-%m-%d %H:%M} UTC; check the clock")
