"""A node's trust store: the shared CA or the members' trust anchors, each CA with its latest CRL (RFC 5280, section 5).

There is one shared CA, or two during a CA rotation.

A CRL stays in effect until one with a higher number supersedes it: its ``nextUpdate`` is the CA's own expiry date. A
CRL that expired would either readmit revoked nodes or lock out all nodes.
"""

import codecs
import contextlib
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from appliance.cluster.pki.anchors import build_anchor, find_chain, parse_authorities
from appliance.cluster.pki.authority import Authority, certificate_pem
from appliance.cluster.pki.certificates import (
    X509_ERRORS,
    CertificateError,
    get_node_name,
    is_issued_by,
    parse_peer_certificate,
)
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName
from appliance.protocol.members import MAX_INTERMEDIATES, Anchor
from appliance.system.secret_files import read_file

_CLOCK_SKEW = timedelta(hours=1)
_CRL_PEM_HEADER = b"-----BEGIN X509 CRL-----"


class _ForeignCrlError(RemoteError):
    def __init__(self) -> None:
        super().__init__("revocation list: is not signed by this cluster's CA")


@dataclass(frozen=True)
class RevocationList:
    """A parsed CRL.

    Attributes:
        number: the CRL number, which increases with each list. A CA's first list has number 1 and is empty.
        serials: the serial numbers of the revoked certificates.
        der: the encoded CRL.
        next_update: the time at which the CRL expires, if it states one.
    """

    number: int
    serials: frozenset[int]
    der: bytes
    next_update: datetime | None = None

    @property
    def pem(self) -> bytes:
        """The CRL encoded as PEM."""
        return x509.load_der_x509_crl(self.der).public_bytes(Encoding.PEM)


def parse_crl(content: bytes, ca: x509.Certificate) -> RevocationList:
    """Parse a CRL (PEM or DER) and verify its signature.

    Raises:
        RemoteError: the CRL is malformed or not signed by this CA. The reason does not quote the input.
    """
    try:
        crl = _load_crl(content)
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        key = ca.public_key()
        # Check the signature first: unsigned names need not be parsed, and the library warns about malformed ones.
        is_trusted = crl.is_signature_valid(key) and crl.issuer == ca.subject  # type: ignore[arg-type]  # a signing key
        serials: frozenset[int] = frozenset()
        if is_trusted:
            serials = frozenset(revoked.serial_number for revoked in crl)
        is_delta = any(isinstance(extension.value, x509.DeltaCRLIndicator) for extension in crl.extensions)
    except x509.ExtensionNotFound:
        raise RemoteError("revocation list: has no CRL number; have the CA add that extension") from None
    except X509_ERRORS:
        raise RemoteError("revocation list: not a valid CRL") from None

    if not is_trusted:
        raise _ForeignCrlError
    if is_delta:
        raise RemoteError("revocation list: is a delta CRL; use the CA's complete one")
    return RevocationList(
        number=number, serials=serials, der=crl.public_bytes(Encoding.DER), next_update=crl.next_update_utc
    )


def _load_crl(content: bytes) -> x509.CertificateRevocationList:
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as PowerShell saves text
        content = content.decode("utf-16").encode()
    if _CRL_PEM_HEADER in content:  # an editor may have inserted text before the header
        return x509.load_pem_x509_crl(content)
    return x509.load_der_x509_crl(content)


def revoke(
    authority: Authority,
    serials: Collection[int],
    previous: RevocationList | None = None,
    now: datetime | None = None,
) -> RevocationList:
    """Issue the CA's next CRL, which revokes ``serials`` in addition to the serial numbers in ``previous``."""
    now = now or datetime.now(UTC)
    issued_at = now - _CLOCK_SKEW
    number = 1
    all_serials = set(serials)
    if previous is not None:
        number = previous.number + 1
        all_serials |= previous.serials

    issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(authority.certificate.subject)
        .last_update(issued_at)
        .next_update(authority.certificate.not_valid_after_utc)
        .add_extension(x509.CRLNumber(number), critical=False)
        .add_extension(issuer_key_id, critical=False)
    )
    for serial in sorted(all_serials):
        entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(issued_at)
        builder = builder.add_revoked_certificate(entry.build())

    crl = builder.sign(authority.key, SHA256())
    return parse_crl(crl.public_bytes(Encoding.DER), authority.certificate)


_CRL_PEM_BLOCK = re.compile(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----\n?", re.DOTALL)


@dataclass(frozen=True)
class TrustStore:
    """The CAs that a node trusts, and for which names.

    Attributes:
        authorities, crls: the shared CAs, and their CRLs in the same order.
        anchors: each member's own trust anchor.
        anchor_crls: the CRL of each CA in ``anchors`` that has issued a CRL. The trust store ignores their expiry.
        shared_names: the only names that the shared CAs may certify; None for any name.
    """

    authorities: tuple[x509.Certificate, ...]
    crls: tuple[RevocationList, ...]
    anchors: Mapping[NodeName, Anchor] = field(default_factory=dict)
    anchor_crls: Mapping[x509.Certificate, RevocationList] = field(default_factory=dict)
    shared_names: frozenset[NodeName] | None = None

    @classmethod
    def from_authority(cls, authority: Authority) -> "TrustStore":
        """Return a trust store for a new CA, with an empty CRL."""
        empty_crl = revoke(authority, serials=())
        return cls(authorities=(authority.certificate,), crls=(empty_crl,))

    @classmethod
    def read(cls, path: Path) -> "TrustStore":
        """Read a PEM bundle of CA certificates and their CRLs, as produced by ``pem``. Raises OperatorError."""
        content = read_file(path)
        authorities = _parse_bundle(content, path)
        crl_blocks = split_crls(content)
        try:
            crls = [_latest_crl(crl_blocks, ca) for ca in authorities]
        except RemoteError as error:
            raise OperatorError(f"{path}: {error.reason}", remedy="install the CA's ca.pem unmodified") from None
        return cls(authorities=authorities, crls=tuple(crls))

    @classmethod
    def read_anchor(cls, path: Path, node: NodeName, certificate: x509.Certificate) -> "TrustStore":
        """Read a member's own CA chain, with any CRLs, as the anchor of its certificate. Raises OperatorError."""
        content = read_file(path)
        authorities = _parse_bundle(content, path)
        try:
            anchor = build_anchor(certificate, authorities)
        except OperatorError as error:
            raise CertificateError(path, str(error)) from None

        trust = cls(authorities=(), crls=(), anchors={node: anchor})
        return trust.with_crls(split_crls(content))

    @property
    def pem(self) -> bytes:
        """The shared CAs' certificates and CRLs as one PEM bundle, which OpenSSL can also read."""
        certificate_blocks = [certificate_pem(ca) for ca in self.authorities]
        crl_blocks = [crl.pem for crl in self.crls]
        return b"".join(certificate_blocks + crl_blocks)

    @property
    def revoked(self) -> frozenset[int]:
        """The serial numbers of the certificates that the shared CAs have revoked."""
        serials: frozenset[int] = frozenset()
        for crl in self.crls:
            serials |= crl.serials
        return serials

    def find_issuer(self, certificate: x509.Certificate) -> x509.Certificate | None:
        """Return the shared CA that issued this node certificate, or None."""
        for ca in self.authorities:
            if is_issued_by(certificate, ca):
                return ca
        return None

    def identify(self, certificate: x509.Certificate) -> NodeName | None:
        """Return the node that a certificate stands for, or None. Expiry and revocation are not considered."""
        for name, anchor in self.anchors.items():
            if find_chain(anchor, certificate):
                return name

        shared_name = get_node_name(certificate)
        may_certify = self.shared_names is None or shared_name in self.shared_names
        if may_certify and self.find_issuer(certificate) is not None:
            return shared_name
        return None

    def with_intermediates(self, intermediates: tuple[bytes, ...]) -> "TrustStore":
        """Return a trust store in which these CAs are the intermediates of the anchor whose root has issued them."""
        if not intermediates or len(intermediates) > MAX_INTERMEDIATES:
            return self

        anchors = dict(self.anchors)
        for name, anchor in self.anchors.items():
            renewed = Anchor(subject=anchor.subject, root=anchor.root, intermediates=intermediates)
            is_valid_chain = bool(parse_authorities(renewed))
            if is_valid_chain:
                anchors[name] = renewed
        return replace(self, anchors=anchors)

    def is_revoked(self, certificate: x509.Certificate) -> bool:
        """Return whether a certificate, or a CA in its chain, is revoked. Only its own issuer can revoke each."""
        for anchor in self.anchors.values():
            chain = [certificate, *find_chain(anchor, certificate)]
            for issued, issuer in pairwise(chain):
                if self._has_anchor_ca_revoked(issuer, issued):
                    return True

        return certificate.serial_number in self.revoked and self.find_issuer(certificate) is not None

    def _has_anchor_ca_revoked(self, issuer: x509.Certificate, issued: x509.Certificate) -> bool:
        for ca, crl in self.anchor_crls.items():
            # A CA may have several certificates, so its key identifies it.
            if issued.serial_number in crl.serials and ca.public_key() == issuer.public_key():
                return True
        return False

    def authenticate(self, der: bytes, *, allow_revoked: bool = False) -> NodeName:
        """Return the node that a peer's certificate stands for. Raises RemoteError if it is untrusted or revoked."""
        certificate = parse_peer_certificate(der, "malformed certificate")
        name = self.identify(certificate)
        if name is None:
            raise RemoteError("no trusted CA issued it to a node")
        if not allow_revoked and self.is_revoked(certificate):
            raise RemoteError("certificate revoked")
        return name

    @property
    def all_crls(self) -> list[RevocationList]:
        """The CRLs of the shared CAs and of the anchors."""
        return [*self.crls, *self.anchor_crls.values()]

    def with_crl(self, content: bytes) -> "TrustStore":
        """Return a trust store with this CRL (PEM or DER), if it is newer than its CA's current CRL.

        Raises:
            RemoteError: the content is not a CRL from a trusted CA.
        """
        all_authorities = list(self.authorities)
        for anchor in self.anchors.values():
            all_authorities += parse_authorities(anchor)

        last_error: RemoteError = _ForeignCrlError()
        for ca in all_authorities:
            try:
                crl = parse_crl(content, ca)
            except _ForeignCrlError:
                continue
            except RemoteError as error:
                last_error = error
            else:
                return self._with_verified_crl(ca, crl)
        raise last_error

    def _with_verified_crl(self, ca: x509.Certificate, crl: RevocationList) -> "TrustStore":
        """Return a trust store with this CRL of a shared CA or an anchor's CA, if it is newer than the current CRL."""
        if ca in self.authorities:
            index = self.authorities.index(ca)
            return self._with_newer_crls({index: crl})

        is_newer = ca not in self.anchor_crls or crl.number > self.anchor_crls[ca].number
        if not is_newer:
            return self
        return replace(self, anchor_crls={**self.anchor_crls, ca: crl})

    def with_crls(self, contents: Iterable[bytes]) -> "TrustStore":
        """Return a trust store with these CRLs. A CRL that is invalid, or that no trusted CA has signed, is ignored."""
        trust = self
        for content in contents:
            with contextlib.suppress(RemoteError):  # its CA is no longer trusted
                trust = trust.with_crl(content)
        return trust

    def merged(self, other: "TrustStore") -> "TrustStore":
        """Return a trust store with this store's CAs and, for each, the newer CRL of the two stores."""
        other_crls = dict(zip(other.authorities, other.crls, strict=True))
        candidates = {}
        for index, ca in enumerate(self.authorities):
            if ca in other_crls:
                candidates[index] = other_crls[ca]
        return self._with_newer_crls(candidates)

    def _with_newer_crls(self, crls: dict[int, RevocationList]) -> "TrustStore":
        """Return a trust store in which these CRLs replace older CRLs. Each key is an index into ``authorities``."""
        newest = list(self.crls)
        for index, current in enumerate(self.crls):
            if index in crls and crls[index].number > current.number:
                newest[index] = crls[index]
        return replace(self, crls=tuple(newest))


def split_crls(content: bytes) -> list[bytes]:
    """Return the CRLs in a PEM bundle."""
    return _CRL_PEM_BLOCK.findall(content)


def _parse_bundle(content: bytes, path: Path) -> tuple[x509.Certificate, ...]:
    try:
        authorities = tuple(x509.load_pem_x509_certificates(content))
        for ca in authorities:
            ca.public_key()  # force parsing, which is lazy
    except X509_ERRORS:
        raise CertificateError(path, "is not a PEM certificate; install the CA's ca.pem") from None
    return authorities


def _latest_crl(crls: Iterable[bytes], authority: x509.Certificate) -> RevocationList:
    """Return the latest of the CRLs that this CA signed. Raises RemoteError if it signed none."""
    parsed = []
    for content in crls:
        with contextlib.suppress(RemoteError):  # signed by the other CA
            parsed.append(parse_crl(content, authority))

    if not parsed:
        raise RemoteError("the CA's revocation list is missing")
    return max(parsed, key=lambda crl: crl.number)
