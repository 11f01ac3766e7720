"""Builds and checks trust anchors, and the consensus keys that accompany them."""

import contextlib
import functools
import ssl
from collections.abc import Iterable, Mapping

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from appliance.cluster.pki.certificates import X509_ERRORS
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.common.text_sanitizing import escape_unprintable
from appliance.protocol.members import MAX_INTERMEDIATES, Anchor, MemberRecord

_CACHE_SIZE = 2048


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
    candidates, chain = list(authorities), [certificate]
    while len(chain) == 1 or chain[-1].issuer != chain[-1].subject:
        issuer = next((ca for ca in candidates if ca not in chain and _has_issued(ca, chain[-1])), None)
        if issuer is None:
            raise OperatorError(_describe_broken_chain(chain[-1], [ca for ca in candidates if ca not in chain]))
        chain.append(issuer)
    root, *intermediates = (ca.public_bytes(Encoding.DER) for ca in reversed(chain[1:]))
    if len(intermediates) > MAX_INTERMEDIATES:
        raise OperatorError(f"the chain has {len(intermediates)} intermediate CAs; the limit is {MAX_INTERMEDIATES}")
    if not list(certificate.subject):
        raise OperatorError("the certificate has an empty subject, which can't identify a member")
    return Anchor(certificate.subject.rfc4514_string(), root, tuple(intermediates))


def _describe_broken_chain(certificate: x509.Certificate, candidates: Iterable[x509.Certificate]) -> str:
    subject, issuer = format_name(certificate.subject), format_name(certificate.issuer)
    if all(ca.subject != certificate.issuer for ca in candidates):
        return f"the certificate of the CA {issuer} is missing; provide the whole chain, up to the root"
    with contextlib.suppress(*X509_ERRORS):
        if (algorithm := certificate.signature_hash_algorithm) and algorithm.name in ("md5", "sha1"):
            name = algorithm.name.upper()
            return f"the certificate of {subject} is signed with {name}, which is insecure; have it issued with SHA-256"
    return (
        f"the signature on the certificate of {subject} can't be verified with that of the CA {issuer}; "
        "if the CA has had several keys, provide its certificate for the one that signed"
    )


@functools.lru_cache(_CACHE_SIZE)
def parse_authorities(anchor: Anchor) -> tuple[x509.Certificate, ...]:
    """Return an anchor's CAs, the root first. Return none unless they form a tree of CAs that OpenSSL can load."""
    try:
        root, *intermediates = authorities = [
            x509.load_der_x509_certificate(der) for der in (anchor.root, *anchor.intermediates)
        ]
        for der in (anchor.root, *anchor.intermediates):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=der)
        is_tree = root.issuer == root.subject and all(
            any(_has_issued(issuer, ca) for issuer in authorities[:position])
            for position, ca in enumerate(intermediates, 1)
        )
        are_authorities = all(_is_ca(ca) and ca.public_key() and _comparable_name(ca) for ca in authorities)
    except (*X509_ERRORS, ssl.SSLError):
        return ()
    return tuple(authorities) if is_tree and are_authorities else ()


def find_chain(anchor: Anchor, certificate: x509.Certificate) -> list[x509.Certificate]:
    """Return the CAs from a node certificate's issuer up to the root; none if the anchor does not certify it."""
    try:
        if certificate.subject.rfc4514_string() != anchor.subject or _is_ca(certificate):
            return []
    except X509_ERRORS:
        return []
    chain = [certificate]
    for ca in reversed(parse_authorities(anchor)):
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
            if (other := owners.setdefault(_comparable_name(ca), name)) != name:
                return f"{other} and {name} both have a CA named {format_name(ca.subject)}; each member needs its own"
    return ""


def format_name(name: x509.Name) -> str:
    """Return a distinguished name for display."""
    return escape_unprintable(name.rfc4514_string()[:120])


def _comparable_name(ca: x509.Certificate) -> frozenset[str]:
    """Return a value that is equal for all subjects that OpenSSL treats as equal: it ignores case and white space."""
    return frozenset(f"{each.oid.dotted_string}={''.join(str(each.value).casefold().split())}" for each in ca.subject)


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
