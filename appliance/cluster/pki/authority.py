"""The cluster's certificate authority (CA): an ECDSA P-256 key and an X.509 certificate, for issuing node certificates.

The CA is valid for 10 years. A node certificate is valid for 825 days: long enough not to expire unexpectedly during a
project, and short enough that renewal is practised before the staff who know how have left. Certificates are backdated
by an hour, so that a node with a slow clock accepts them.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from appliance.cluster.pki.certificates import X509_ERRORS, get_cluster_name, node_name_error
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.protocol.settings import parse_ip

CA_LIFETIME = timedelta(days=3652)
NODE_LIFETIME = timedelta(days=825)
_CLOCK_SKEW = timedelta(hours=1)


def generate_key() -> ec.EllipticCurvePrivateKey:
    """Generate a P-256 private key for a node or a CA."""
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Encode a private key as unencrypted PKCS #8 PEM. The caller must protect it with file permissions."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def certificate_pem(certificate: x509.Certificate) -> bytes:
    """Encode a certificate as PEM."""
    return certificate.public_bytes(serialization.Encoding.PEM)


def csr_pem(node: NodeName, key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a certificate signing request (CSR) for a node, as PEM. It does not contain the private key.

    Raises:
        OperatorError: the node name is invalid.
    """
    _check_name(node)
    names = x509.SubjectAlternativeName([x509.DNSName(node)])
    builder = x509.CertificateSigningRequestBuilder().subject_name(_subject(node))
    builder = builder.add_extension(names, critical=False)
    request = builder.sign(key, SHA256())
    return request.public_bytes(serialization.Encoding.PEM)


@dataclass(frozen=True)
class Authority:
    """A certificate authority with its private key."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    @classmethod
    def create(cls, cluster: str, *, now: datetime | None = None, is_anchor: bool = False) -> "Authority":
        """Create a new CA for a cluster or, with ``is_anchor``, for the member that ``cluster`` names."""
        key = generate_key()
        common_name = "p2pfl-node trust anchor" if is_anchor else "p2pfl-node authority"
        subject = x509.Name(
            [
                x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster),
                x509.NameAttribute(NameOID.COMMON_NAME, common_name),
            ]
        )

        builder = _certificate_builder(subject, key.public_key(), CA_LIFETIME, now)
        builder = builder.issuer_name(subject)
        # path_length=0 rules out intermediate CAs.
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        builder = builder.add_extension(key_usage(signs_certificates=True), critical=True)
        return cls(key=key, certificate=builder.sign(key, SHA256()))

    @classmethod
    def parse(cls, key: bytes, certificate: bytes) -> "Authority":
        """Load a CA from its PEM-encoded key and certificate.

        Raises:
            OperatorError: they are not an elliptic-curve key and the matching certificate.
        """
        try:
            parsed_key = serialization.load_pem_private_key(key, password=None)
            parsed_certificate = x509.load_pem_x509_certificate(certificate)
            public_key = parsed_certificate.public_key()
        except X509_ERRORS:
            raise OperatorError("the CA key or certificate is not valid PEM") from None

        if not isinstance(parsed_key, ec.EllipticCurvePrivateKey) or parsed_key.public_key() != public_key:
            raise OperatorError("the CA key does not match the CA certificate")
        return cls(key=parsed_key, certificate=parsed_certificate)

    def issue(
        self, node: NodeName, key: ec.EllipticCurvePublicKey, *, host: str = "", now: datetime | None = None
    ) -> x509.Certificate:
        """Issue a node certificate.

        Its only DNS name is the node name, which is the node's identity in the mesh. If ``host`` is an IP address, it
        is added as an IP SAN for tools that expect one. A host name is not added: it would be a second identity.

        Raises:
            OperatorError: the node name is invalid.
        """
        _check_name(node)
        names: list[x509.GeneralName] = [x509.DNSName(node)]
        if address := parse_ip(host):
            names.append(x509.IPAddress(address))
        subject = _subject(node, get_cluster_name(self.certificate))

        builder = _certificate_builder(subject, key, NODE_LIFETIME, now)
        builder = builder.issuer_name(self.certificate.subject)
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        builder = builder.add_extension(key_usage(signs_certificates=False), critical=True)
        extended_usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        builder = builder.add_extension(extended_usage, critical=False)
        issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        builder = builder.add_extension(issuer_key_id, critical=False)
        return builder.sign(self.key, SHA256())

    def issue_from_csr(self, request: bytes, *, host: str = "", now: datetime | None = None) -> x509.Certificate:
        """Issue a certificate for a CSR (PEM). Only the name and the public key are taken from the CSR.

        Raises:
            OperatorError: it is not a valid CSR for one node with a P-256 key.
        """
        try:
            parsed = x509.load_pem_x509_csr(request)
            names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            dns_names = names.get_values_for_type(x509.DNSName)
            is_signed = parsed.is_signature_valid
            key = parsed.public_key()
        except X509_ERRORS:
            raise OperatorError("the request is not a certificate signing request that names a node") from None

        is_signed_for_one_node = is_signed and len(dns_names) == 1
        if not is_signed_for_one_node or not isinstance(key, ec.EllipticCurvePublicKey):
            raise OperatorError("the request must contain one node name and be signed with its own P-256 key")
        if not isinstance(key.curve, ec.SECP256R1):
            raise OperatorError(f"the request's key must use the curve P-256, not {key.curve.name}")
        return self.issue(dns_names[0], key, host=host, now=now)


def _check_name(node: str) -> None:
    problem = node_name_error(node)
    if problem:
        raise OperatorError(f"the node name {node!r} {problem}")


def _subject(node: NodeName, cluster: str = "") -> x509.Name:
    attributes = []
    if cluster:
        attributes.append(x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster))
    attributes.append(x509.NameAttribute(NameOID.COMMON_NAME, node))
    return x509.Name(attributes)


def _certificate_builder(
    subject: x509.Name, key: ec.EllipticCurvePublicKey, lifetime: timedelta, now: datetime | None
) -> x509.CertificateBuilder:
    start = now or datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start - _CLOCK_SKEW)
        .not_valid_after(start + lifetime)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
