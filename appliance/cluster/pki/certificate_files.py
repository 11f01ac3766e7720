"""Reads certificates in the formats in which corporate CAs deliver them, and writes signing requests for such CAs."""

import base64
import codecs
import contextlib
import re
import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7
from cryptography.x509.oid import ExtendedKeyUsageOID

from appliance.cluster.pki.anchors import format_name
from appliance.cluster.pki.authority import key_usage
from appliance.cluster.pki.certificates import X509_ERRORS
from appliance.common.errors import OperatorError
from appliance.protocol.settings import parse_ip

_MAX_FILE_BYTES = 8 * 2**20
_PEM_BLOCK = re.compile(rb"-----BEGIN (?:X509 )?(?:CERTIFICATE|PKCS ?#?7[A-Z ]*|CMS)-----([^-]*)-----END")
_EXTENDED_USAGES = {ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth", ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth"}
_MAX_LISTED_SUBJECTS = 5

# OpenSSL's ``X509_V_ERR_`` codes.
_INVALID_PURPOSE = 26
_NAME_CONSTRAINT_ERRORS = (47, 48)


def read_certificates(paths: Iterable[Path]) -> list[x509.Certificate]:
    """Return the distinct certificates in PEM, DER and PKCS #7 files. Raises OperatorError."""
    certificates: list[x509.Certificate] = []
    for path in paths:
        certificates += _read_certificate_file(path)
    return list(dict.fromkeys(certificates))


def _read_certificate_file(path: Path) -> list[x509.Certificate]:
    try:
        with path.open("rb") as stream:
            content = stream.read(_MAX_FILE_BYTES)
    except OSError as error:
        raise OperatorError(f"{path}: can't be read ({error.strerror})") from None

    certificates = _parse_certificates(content)
    if certificates:
        return certificates

    if b"CERTIFICATE REQUEST" in content:
        problem = "is a signing request"
    else:
        problem = "is damaged or of another format"
    raise OperatorError(f"{path}: {problem}; expected certificates as PEM, DER or PKCS #7")


def _parse_certificates(content: bytes) -> list[x509.Certificate]:
    """Return the certificates in a file's content; an empty list if any certificate is malformed."""
    certificates: list[x509.Certificate] = []
    try:
        for der in _split_der(content):
            certificates += _parse_der(der)
        for certificate in certificates:
            # Force the parsing of these parts, which is lazy.
            _ = certificate.public_key(), certificate.subject, certificate.issuer, certificate.extensions
    except X509_ERRORS:
        return []
    return certificates


def _split_der(content: bytes) -> list[bytes]:
    """Return the DER objects in a file's content, which is PEM, bare Base64 or DER."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        content = content.decode("utf-16").encode()
    if blocks := _PEM_BLOCK.findall(content):
        return [base64.b64decode(block) for block in blocks]

    with contextlib.suppress(ValueError):  # some portals omit the PEM header
        without_spaces = b"".join(content.split())
        return [base64.b64decode(without_spaces, validate=True)]
    return [content]


def _parse_der(der: bytes) -> list[x509.Certificate]:
    try:
        return [x509.load_der_x509_certificate(der)]
    except ValueError:  # Windows also labels PKCS #7 as CERTIFICATE
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about BER, which is parsed all the same
            return pkcs7.load_der_pkcs7_certificates(der)


def select_certificate(certificates: Sequence[x509.Certificate], key: EllipticCurvePrivateKey) -> x509.Certificate:
    """Return the key's certificate that expires last. Raises OperatorError if there is none, or it is unusable."""
    matching = [cert for cert in certificates if cert.public_key() == key.public_key()]
    if not matching:
        subjects = "; ".join(format_name(cert.subject) for cert in certificates[:_MAX_LISTED_SUBJECTS])
        raise OperatorError(
            f"no certificate is for this node's key; provide the one issued for its signing request (found: {subjects})"
        )

    certificate = max(matching, key=lambda cert: cert.not_valid_after_utc)
    if certificate.issuer == certificate.subject:
        raise OperatorError("the certificate is self-signed; have a CA issue one")
    _validate_usages(certificate)
    return certificate


def _validate_usages(certificate: x509.Certificate) -> None:
    """Raise OperatorError unless the certificate's extensions allow its use by a TLS server and client."""
    missing = []
    for extension in certificate.extensions:
        value = extension.value
        if isinstance(value, x509.ExtendedKeyUsage):
            for oid, name in _EXTENDED_USAGES.items():
                if oid not in value:
                    missing.append(f"the extended key usage {name}")
        elif isinstance(value, x509.KeyUsage) and not value.digital_signature:
            missing.append("the key usage digitalSignature")
        elif isinstance(value, x509.BasicConstraints) and value.ca:
            raise OperatorError("the certificate is that of a CA", remedy="ask for a TLS server and client certificate")

    if missing:
        usages = " and ".join(missing)
        raise OperatorError(
            f"the certificate lacks {usages}; a node is both a TLS server and a client, so have it "
            "issued again from the same signing request, with a template for both"
        )


def explain_rejection(verify_code: int | None, chain: Sequence[x509.Certificate]) -> str:
    """Return the cause and the remedy for OpenSSL's rejection of a node certificate that these CAs have issued."""
    extensions = []
    for ca in chain:
        for extension in ca.extensions:
            extensions.append((format_name(ca.subject), extension.value))

    if verify_code in _NAME_CONSTRAINT_ERRORS:
        names = " or ".join(name for name, value in extensions if isinstance(value, x509.NameConstraints))
        return f"its names violate the name constraints of the CA {names}; request a host and a subject that it permits"
    if verify_code != _INVALID_PURPOSE:
        return "show this reason to the operator of your CA"

    for name, value in extensions:
        if not isinstance(value, x509.ExtendedKeyUsage):
            continue
        allows_both = all(oid in value for oid in _EXTENDED_USAGES)
        if not allows_both:
            return f"the CA {name} may not issue for both serverAuth and clientAuth; use one that may"
    return "it must allow digital signatures, and both server and client authentication"


def host_name(host: str) -> x509.GeneralName:
    """Return a host as a subject alternative name."""
    without_zone, _, _ = host.partition("%")
    if address := parse_ip(without_zone):
        return x509.IPAddress(address)
    return x509.DNSName(host.removesuffix("."))


def build_csr(key: EllipticCurvePrivateKey, subject: x509.Name, names: Sequence[x509.GeneralName]) -> bytes:
    """Return a signing request (PEM) for a TLS server and client certificate."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    builder = builder.add_extension(key_usage(signs_certificates=False), critical=True)
    extended_usage = x509.ExtendedKeyUsage(list(_EXTENDED_USAGES))
    builder = builder.add_extension(extended_usage, critical=False)

    request = builder.sign(key, SHA256())
    return request.public_bytes(Encoding.PEM)
