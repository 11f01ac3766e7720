"""Certificate parsing and validation rules, shared by issuance and verification."""

import re
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey as PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import NameOID

from appliance.common.errors import OperatorError, RemoteError
from appliance.protocol.settings import parse_ip

X509_ERRORS = (
    ValueError,
    TypeError,
    InvalidSignature,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.ExtensionNotFound,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""Exceptions that ``cryptography`` raises for an untrusted certificate or CSR. They have no common base class."""

_DNS_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_MAX_NODE_NAME_CHARACTERS = 63


class CertificateError(OperatorError):
    """A file's certificate is unusable. ``hint`` is a command that helps only if this product runs the CA."""

    def __init__(self, path: Path, problem: str, hint: str = "") -> None:
        message = f"{path}: {problem}"
        if hint:
            message += f" ({hint})"
        super().__init__(message)
        self.path = path
        self.problem = problem


def parse_peer_certificate(der: bytes, reason: str) -> x509.Certificate:
    """Parse a certificate from a peer. Raises RemoteError with this reason if it is malformed."""
    try:
        return x509.load_der_x509_certificate(der)
    except X509_ERRORS:
        raise RemoteError(reason) from None


def node_name_error(name: str) -> str:
    """Return the reason why a node name is not valid in a certificate, or an empty string if the name is valid.

    IP addresses are rejected: TLS would match them against a certificate's IP SANs, which are not identities.
    """
    if parse_ip(name) is not None:
        return "must not be an IP address"

    labels = name.split(".")
    if len(name) <= _MAX_NODE_NAME_CHARACTERS and all(_DNS_LABEL.fullmatch(label) for label in labels):
        return ""
    return "must be a DNS name of lower-case letters, digits, hyphens and dots"


def get_node_name(certificate: x509.Certificate) -> str | None:
    """Return the node name, which is the certificate's only DNS SAN, or None if there is not exactly one."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except X509_ERRORS:
        return None
    dns_names = names.get_values_for_type(x509.DNSName)
    return dns_names[0] if len(dns_names) == 1 else None


def get_cluster_name(ca: x509.Certificate) -> str:
    """Return the cluster name from the organization attribute of the CA certificate. It may be empty."""
    try:
        attributes = ca.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    except X509_ERRORS:
        return ""
    return str(attributes[0].value) if attributes else ""


def is_issued_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    """Return whether the CA issued this certificate as a leaf (node) certificate."""
    try:
        certificate.verify_directly_issued_by(ca)
        constraints = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
    except X509_ERRORS:
        return False
    return not constraints.ca


def is_valid_at(certificate: x509.Certificate, now: datetime) -> bool:
    """Return whether ``now`` (timezone-aware, UTC) is within the certificate's validity period."""
    return certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc


def lifetime_days(certificate: x509.Certificate) -> float:
    return (certificate.not_valid_after_utc - certificate.not_valid_before_utc) / timedelta(days=1)


def warning_days(lifetime: float | None, limit: float = 30.0) -> float:
    """Return how many days before the expiry of a certificate or CRL to warn.

    That is a quarter of its ``lifetime`` (in days; None if unknown), but at most ``limit`` days.
    """
    if lifetime is None:
        return limit
    return min(limit, lifetime / 4)


def verify_signature(certificate: x509.Certificate, signature: bytes, content: bytes) -> bool:
    """Return whether a signature (ECDSA P-256, SHA-256) over ``content`` is valid for the certificate's key."""
    try:
        key = certificate.public_key()
        if not isinstance(key, PublicKey) or key.curve.name != "secp256r1":
            return False
        key.verify(signature, content, ECDSA(SHA256()))
    except X509_ERRORS:
        return False
    return True
