"""Builds and checks trust anchors, and the consensus keys that accompany them."""

import contextlib
import functools
import ssl
from collections.abc import Iterable, Mapping, Sequence

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from appliance.cluster.pki.certificates import X509_ERRORS
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.members import MAX_INTERMEDIATES, Anchor, MemberRecord

_CACHE_SIZE = 2048
_MAX_NAME_CHARACTERS = 120


def encode_consensus_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return the public key as a ``MemberRecord`` holds it."""
    return key.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)


@functools.lru_cache(_CACHE_SIZE)
def decode_consensus_key(key: bytes) -> ec.EllipticCurvePublicKey | None:
    """Return the public key of a ``MemberRecord``; None if it is malformed."""
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), key)
    except ValueError:
        return None


def build_anchor(certificate: x509.Certificate, authorities: Iterable[x509.Certificate]) -> Anchor:
    """Return the anchor of a node certificate: its subject, and its chain among ``authorities``, given in any order.

    Raises OperatorError if the chain is incomplete or too long.
    """
    candidates = list(authorities)
    chain = [certificate]
    while True:
        unused = [ca for ca in candidates if ca not in chain]
        issuer = _select_issuer(chain[-1], unused)
        chain.append(issuer)
        is_root = issuer.issuer == issuer.subject
        if is_root:
            break

    root = chain[-1].public_bytes(Encoding.DER)
    intermediates = [ca.public_bytes(Encoding.DER) for ca in reversed(chain[1:-1])]
    if len(intermediates) > MAX_INTERMEDIATES:
        raise OperatorError(f"the chain has {len(intermediates)} intermediate CAs; the limit is {MAX_INTERMEDIATES}")
    if not list(certificate.subject):
        raise OperatorError("the certificate has an empty subject, which can't identify a member")
    return Anchor(subject=certificate.subject.rfc4514_string(), root=root, intermediates=tuple(intermediates))


def _select_issuer(certificate: x509.Certificate, candidates: Sequence[x509.Certificate]) -> x509.Certificate:
    """Return the first candidate that has issued a certificate. Raises OperatorError if no candidate has."""
    for ca in candidates:
        if _has_issued(ca, certificate):
            return ca
    raise OperatorError(_describe_broken_chain(certificate, candidates))


def _describe_broken_chain(certificate: x509.Certificate, candidates: Iterable[x509.Certificate]) -> str:
    subject = format_name(certificate.subject)
    issuer = format_name(certificate.issuer)
    if all(ca.subject != certificate.issuer for ca in candidates):
        return f"the certificate of the CA {issuer} is missing; provide the whole chain, up to the root"

    with contextlib.suppress(*X509_ERRORS):
        algorithm = certificate.signature_hash_algorithm
        if algorithm is not None and algorithm.name in ("md5", "sha1"):
            name = algorithm.name.upper()
            return f"the certificate of {subject} is signed with {name}, which is insecure; have it issued with SHA-256"

    return (
        f"the signature on the certificate of {subject} can't be verified with that of the CA {issuer}; "
        "if the CA has had several keys, provide its certificate for the one that signed"
    )


@functools.lru_cache(_CACHE_SIZE)
def parse_authorities(anchor: Anchor) -> tuple[x509.Certificate, ...]:
    """Return an anchor's CAs, the root first; an empty tuple unless they form a tree of CAs that OpenSSL can load."""
    encodings = (anchor.root, *anchor.intermediates)
    try:
        authorities = [x509.load_der_x509_certificate(der) for der in encodings]
        for der in encodings:  # raises if OpenSSL can't load a certificate
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=der)
        is_tree = _is_tree(authorities)
        are_authorities = all(_is_usable_ca(ca) for ca in authorities)
    except (*X509_ERRORS, ssl.SSLError):
        return ()

    if is_tree and are_authorities:
        return tuple(authorities)
    return ()


def _is_tree(authorities: Sequence[x509.Certificate]) -> bool:
    """Return whether the first CA is a root, and each other CA was issued by a CA that precedes it."""
    root, *intermediates = authorities
    if root.issuer != root.subject:
        return False

    preceding = [root]
    for ca in intermediates:
        if not any(_has_issued(issuer, ca) for issuer in preceding):
            return False
        preceding.append(ca)
    return True


def _is_usable_ca(certificate: x509.Certificate) -> bool:
    """Return whether a certificate belongs to a CA and has a subject. Raises ``X509_ERRORS`` if it is malformed."""
    if not _is_ca(certificate):
        return False
    certificate.public_key()  # force parsing, which is lazy
    return bool(_comparable_name(certificate))


def find_chain(anchor: Anchor, certificate: x509.Certificate) -> list[x509.Certificate]:
    """Return the CAs from a node certificate's issuer up to the root; an empty list unless the anchor certifies it."""
    try:
        if certificate.subject.rfc4514_string() != anchor.subject or _is_ca(certificate):
            return []
    except X509_ERRORS:
        return []

    chain = [certificate]
    for ca in reversed(parse_authorities(anchor)):  # in this order, each CA comes before its issuer
        if _has_issued(ca, chain[-1]):
            chain.append(ca)
    return chain[1:]


def find_anchor_error(records: Mapping[NodeName, MemberRecord]) -> str:
    """Return why these members can't be in one cluster, or an empty string. The result does not depend on the time.

    OpenSSL looks up an issuer by its name. A CA with the name of another member's CA would lock that member out.
    """
    owners: dict[frozenset[str], NodeName] = {}
    for name, record in sorted(records.items()):
        authorities = () if record.anchor is None else parse_authorities(record.anchor)
        if not authorities:
            return f"the trust anchor of {name} is not a valid chain of CA certificates"
        if decode_consensus_key(record.consensus_key) is None:
            return f"the consensus key of {name} is not a P-256 key"

        for ca in authorities:
            other = owners.setdefault(_comparable_name(ca), name)
            if other != name:
                return f"{other} and {name} both have a CA named {format_name(ca.subject)}; each member needs its own"
    return ""


def format_name(name: x509.Name) -> str:
    """Return a distinguished name for display."""
    return escape_unprintable(name.rfc4514_string()[:_MAX_NAME_CHARACTERS])


def _comparable_name(ca: x509.Certificate) -> frozenset[str]:
    """Return a value that is equal for all subjects that OpenSSL treats as equal: it ignores case and white space."""
    attributes = []
    for attribute in ca.subject:
        text = str(attribute.value).casefold()
        without_spaces = "".join(text.split())
        attributes.append(f"{attribute.oid.dotted_string}={without_spaces}")
    return frozenset(attributes)


def _is_ca(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:  # corporate CAs often omit it from end-entity certificates
        return False


def _has_issued(ca: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(ca)
    except X509_ERRORS:
        return False
    return True
