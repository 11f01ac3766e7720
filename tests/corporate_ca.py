"""A company's PKI, unlike the one that ``p2pfl-node`` creates: RSA keys, intermediate CAs and its own subjects.

Its end-entity certificates have no BasicConstraints extension, and no subject alternative name of the node.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

SERVER_AND_CLIENT = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
_KEY_USAGES = (
    "digital_signature content_commitment key_encipherment data_encipherment key_agreement key_cert_sign crl_sign "
    "encipher_only decipher_only"
)


def pem(*items: x509.Certificate | x509.CertificateRevocationList) -> bytes:
    """Return certificates and CRLs as one PEM bundle."""
    return b"".join(item.public_bytes(Encoding.PEM) for item in items)


@dataclass(frozen=True)
class CorporateCA:
    """One CA of a company. ``create`` returns the lowest, which issues the servers' certificates."""

    key: rsa.RSAPrivateKey
    certificate: x509.Certificate
    parent: "CorporateCA | None"
    now: datetime

    @classmethod
    def create(cls, company: str = "Example Bank", intermediates: int = 2, now: datetime | None = None):
        """Create a root and a chain of intermediate CAs. The company's name is part of each subject."""
        ca = _create_authority(f"CN={company} Root CA,O={company},C=DE", None, now or datetime.now(UTC))
        for level in range(1, intermediates + 1):
            ca = ca.create_intermediate(f"CN={company} Issuing CA {level},O={company},C=DE")
        return ca

    def create_intermediate(self, subject: str) -> "CorporateCA":
        return _create_authority(subject, self, self.now)

    @property
    def root(self) -> "CorporateCA":
        return self if self.parent is None else self.parent.root

    @property
    def chain(self) -> list[x509.Certificate]:
        """This CA's certificate and those above it, the root last."""
        return [self.certificate, *(self.parent.chain if self.parent else [])]

    @property
    def chain_pem(self) -> bytes:
        return pem(*self.chain)

    def issue(self, request, subject: str | None = None, *, days=365, usages=SERVER_AND_CLIENT, serial=None, names=()):
        """Issue a server's certificate.

        Args:
            request: a CSR, as an object or as PEM, or a public key.
            subject: a distinguished name (RFC 4514); by default, the CSR's.
            days: the validity period.
            usages: the extended key usages; if empty, the extension is left out.
            serial: the serial number; by default, a random one.
            names: the DNS names for the subject alternative name extension.
        """
        request = x509.load_pem_x509_csr(request) if isinstance(request, bytes) else request
        key = request.public_key() if isinstance(request, x509.CertificateSigningRequest) else request
        name = request.subject if subject is None else x509.Name.from_rfc4514_string(subject)
        builder = _build(name, key, self.certificate.subject, self.key, self.now, days, serial)
        builder = builder.add_extension(_key_usage("digital_signature"), critical=True)
        if usages:
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
        return builder.sign(self.key, SHA256())

    def crl(self, serials: Iterable[int] = (), number: int = 1, *, days=7, delta_of: int | None = None):
        """Issue a CRL that expires after ``days``. With ``delta_of``, it is a delta CRL to the list of that number."""
        issued = self.now - timedelta(days=max(1, 1 - days))
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(self.certificate.subject)
            .last_update(issued)
            .next_update(self.now + timedelta(days=days))
            .add_extension(x509.CRLNumber(number), critical=False)
        )
        if delta_of is not None:
            builder = builder.add_extension(x509.DeltaCRLIndicator(delta_of), critical=True)
        for serial in serials:
            revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(issued).build()
            builder = builder.add_revoked_certificate(revoked)
        return builder.sign(self.key, SHA256())


def _create_authority(subject: str, parent: CorporateCA | None, now: datetime) -> CorporateCA:
    key, name = rsa.generate_private_key(65537, 2048), x509.Name.from_rfc4514_string(subject)
    issuer, issuer_key = (parent.certificate.subject, parent.key) if parent else (name, key)
    certificate = (
        _build(name, key.public_key(), issuer, issuer_key, now, 3650)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_key_usage("key_cert_sign", "crl_sign"), critical=True)
        .sign(issuer_key, SHA256())
    )
    return CorporateCA(key, certificate, parent, now)


def _build(subject, key, issuer, issuer_key, now, days, serial=None) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(serial or x509.random_serial_number())
        .not_valid_before(now - timedelta(days=max(1, 1 - days)))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )


def _key_usage(*allowed: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{usage: usage in allowed for usage in _KEY_USAGES.split()})
