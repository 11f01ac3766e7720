"""The mesh's TLS contexts. A handshake succeeds only if the trust store maps the peer's certificate to a node's name.

OpenSSL accepts a chain to any trusted CA. It can't know that an anchor certifies one member only, so that is checked
here, before the connection carries any data.
"""

import asyncio
import ssl
from dataclasses import dataclass
from datetime import datetime

from cryptography import x509

from appliance.cluster.pki.certificates import parse_peer_certificate
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import RemoteError
from appliance.common.ids import NodeName


@dataclass(frozen=True, slots=True)
class AuthenticatedPeer:
    """The other end of a connection, and the certificate (DER) that it presented.

    Attributes:
        intermediates: the peer's intermediate CAs (DER), ordered as in an ``Anchor``; empty if the trust store
            identifies the certificate without them.
    """

    name: NodeName
    certificate: bytes
    intermediates: tuple[bytes, ...] = ()

    @property
    def expires_at(self) -> datetime:
        return x509.load_der_x509_certificate(self.certificate).not_valid_after_utc

    def is_trusted_by(self, trust: TrustStore) -> bool:
        """Return whether a new handshake with this certificate would pass. Expiry is not considered."""
        try:
            name = trust.with_intermediates(self.intermediates).authenticate(self.certificate)
        except RemoteError:
            return False
        return name == self.name


class _AuthenticatingSSLObject(ssl.SSLObject):
    peer: AuthenticatedPeer

    def do_handshake(self) -> None:
        super().do_handshake()
        context = self.context
        certificate = self.getpeercert(binary_form=True) or b""
        assert isinstance(context, MeshContext)  # noqa: S101 - only it creates these objects

        try:
            parsed = parse_peer_certificate(certificate, "malformed certificate")
            known_name = context.trust.identify(parsed)
            intermediates = () if known_name else self._verified_intermediates()
            trust = context.trust.with_intermediates(intermediates)
            name = trust.authenticate(certificate, allow_revoked=context.allow_revoked)
        except RemoteError as error:
            raise _verification_error(error.reason) from None

        if not self.server_side:
            expected_name = context.peer or self.server_hostname
            if name != expected_name:
                raise _verification_error(f"it is the certificate of {name}")
        self.peer = AuthenticatedPeer(name=name, certificate=certificate, intermediates=intermediates)

    def _verified_intermediates(self) -> tuple[bytes, ...]:
        """Return the intermediate CAs (DER) of the chain that OpenSSL has verified, from the root downwards."""
        chain = self._sslobj.get_verified_chain()  # type: ignore[attr-defined]  # public only from Python 3.13
        intermediates = chain[1:-1]  # between the peer's certificate and the root
        return tuple(ssl.PEM_cert_to_DER_cert(ca.public_bytes()) for ca in reversed(intermediates))


class MeshContext(ssl.SSLContext):
    """A TLS context for asyncio and ``wrap_bio``. ``wrap_socket`` does not check the peer's name.

    Attributes:
        peer: the member that a client expects; if empty, the member that ``server_hostname`` names.
    """

    sslobject_class = _AuthenticatingSSLObject
    trust: TrustStore
    peer: NodeName = ""
    allow_revoked = False


def get_peer(transport: asyncio.BaseTransport) -> AuthenticatedPeer:
    """Return the peer of an established connection that uses a ``MeshContext``."""
    peer: AuthenticatedPeer = transport.get_extra_info("ssl_object").peer
    return peer


def shake_hands(client: ssl.SSLContext, server: ssl.SSLContext) -> None:
    """Run a handshake between two contexts in memory. Raises ssl.SSLError if either side rejects the other."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_side = client.wrap_bio(incoming=to_client, outgoing=to_server)
    server_side = server.wrap_bio(incoming=to_server, outgoing=to_client, server_side=True)

    pending = [client_side, server_side]
    while pending:
        side = pending.pop(0)
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            pending.append(side)


def _verification_error(reason: str) -> ssl.SSLCertVerificationError:
    error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, f"certificate verify failed: {reason}")
    error.verify_message = reason
    error.reason = "CERTIFICATE_VERIFY_FAILED"
    return error
