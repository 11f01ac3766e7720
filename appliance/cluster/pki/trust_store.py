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
        if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as PowerShell saves text
            content = content.decode("utf-16").encode()
        is_pem = _CRL_PEM_HEADER in content  # an editor may have inserted text before it
        crl = x509.load_pem_x509_crl(content) if is_pem else x509.load_der_x509_crl(content)
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        key = ca.public_key()
        # Check the signature first: unsigned names need not be parsed, and the library warns about malformed ones.
        is_trusted = crl.is_signature_valid(key) and crl.issuer == ca.subject  # type: ignore[arg-type]  # a signing key
        serials = frozenset(revoked.serial_number for revoked in crl if is_trusted)
        is_delta = any(isinstance(extension.value, x509.DeltaCRLIndicator) for extension in crl.extensions)
    except x509.ExtensionNotFound:
        raise RemoteError("revocation list: has no CRL number; have the CA add that extension") from None
    except X509_ERRORS:
        raise RemoteError("revocation list: not a valid CRL") from None
    if not is_trusted:
        raise _ForeignCrlError
    if is_delta:
        raise RemoteError("revocation list: is a delta CRL; use the CA's complete one")
    return RevocationList(number, serials, crl.public_bytes(Encoding.DER), crl.next_update_utc)


def revoke(
    authority: Authority,
    serials: Collection[int],
    previous: RevocationList | None = None,
    now: datetime | None = None,
) -> RevocationList:
    """Issue the CA's next CRL, which revokes ``serials`` in addition to those in ``previous``."""
    now = now or datetime.now(UTC)
    number, already_revoked = (previous.number, previous.serials) if previous else (0, frozenset[int]())
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(authority.certificate.subject)
        .last_update(now - _CLOCK_SKEW)
        .next_update(authority.certificate.not_valid_after_utc)
        .add_extension(x509.CRLNumber(number + 1), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()),
            critical=False,
        )
    )
    for serial in sorted(already_revoked | set(serials)):
        revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now - _CLOCK_SKEW).build()
        builder = builder.add_revoked_certificate(revoked)
    crl = builder.sign(authority.key, SHA256())
    return parse_crl(crl.public_bytes(Encoding.DER), authority.certificate)


_CRL_PEM_BLOCK = re.compile(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----\n?", re.DOTALL)


@dataclass(frozen=True)
class TrustStore:
    """The CAs that a node trusts, and for which names.

    Attributes:
        authorities, crls: the shared CAs, and their CRLs in the same order.
        anchors: each member's own trust anchor.
        anchor_crls: the CRLs of those CAs in ``anchors`` that have issued one. They never expire here.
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
        return cls((authority.certificate,), (revoke(authority, ()),))

    @classmethod
    def read(cls, path: Path) -> "TrustStore":
        """Read a PEM bundle of CA certificates and their CRLs, as produced by ``pem``. Raises OperatorError."""
        content = read_file(path)
        authorities = _parse_bundle(content, path)
        try:
            crls = [_latest_crl(split_crls(content), each) for each in authorities]
        except RemoteError as error:
            raise OperatorError(f"{path}: {error.reason}; install the CA's ca.pem unmodified") from None
        return cls(authorities, tuple(crls))

    @classmethod
    def read_anchor(cls, path: Path, node: NodeName, certificate: x509.Certificate) -> "TrustStore":
        """Read a member's own CA chain, with any CRLs, as the anchor of its certificate. Raises OperatorError."""
        content = read_file(path)
        authorities = _parse_bundle(content, path)
        try:
            anchor = build_anchor(certificate, authorities)
        except OperatorError as error:
            raise CertificateError(path, str(error)) from None
        return cls((), (), {node: anchor}).with_crls(split_crls(content))

    @property
    def pem(self) -> bytes:
        """The shared CAs' certificates and CRLs as one PEM bundle, which OpenSSL can also read."""
        return b"".join([*map(certificate_pem, self.authorities), *(each.pem for each in self.crls)])

    @property
    def revoked(self) -> frozenset[int]:
        """The serial numbers of the certificates that the shared CAs have revoked."""
        return frozenset().union(*(each.serials for each in self.crls))

    def find_issuer(self, certificate: x509.Certificate) -> x509.Certificate | None:
        """Return the shared CA that issued this node certificate, or None."""
        return next((each for each in self.authorities if is_issued_by(certificate, each)), None)

    def identify(self, certificate: x509.Certificate) -> NodeName | None:
        """Return the node that a certificate stands for, or None. Expiry and revocation are not considered."""
        for name, anchor in self.anchors.items():
            if find_chain(anchor, certificate):
                return name
        shared_name = get_node_name(certificate)
        may_certify = self.shared_names is None or shared_name in self.shared_names
        return shared_name if may_certify and self.find_issuer(certificate) is not None else None

    def with_intermediates(self, intermediates: tuple[bytes, ...]) -> "TrustStore":
        """Return a trust store in which these CAs are the intermediates of the anchor whose root has issued them."""
        if not 0 < len(intermediates) <= MAX_INTERMEDIATES:
            return self
        renewed = {name: Anchor(each.subject, each.root, intermediates) for name, each in self.anchors.items()}
        return replace(self, anchors={**self.anchors, **{n: a for n, a in renewed.items() if parse_authorities(a)}})

    def is_revoked(self, certificate: x509.Certificate) -> bool:
        """Return whether its issuer has revoked a certificate, or a CA in its chain. No other CA can."""
        for anchor in self.anchors.values():
            chain = find_chain(anchor, certificate)
            for issued, issuer in zip([certificate, *chain], chain, strict=False):
                # A CA may have several certificates, so its key identifies it.
                revokers = (ca for ca, crl in self.anchor_crls.items() if issued.serial_number in crl.serials)
                if any(ca.public_key() == issuer.public_key() for ca in revokers):
                    return True
        return certificate.serial_number in self.revoked and self.find_issuer(certificate) is not None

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
        """Return a trust store with this CRL (PEM or DER), if it is newer than the current one.

        Raises:
            RemoteError: the content is not a CRL from a trusted CA.
        """
        last_error: RemoteError = _ForeignCrlError()
        for ca in (*self.authorities, *(ca for anchor in self.anchors.values() for ca in parse_authorities(anchor))):
            try:
                crl = parse_crl(content, ca)
            except RemoteError as error:
                last_error = last_error if isinstance(error, _ForeignCrlError) else error
                continue
            if ca in self.authorities:
                return self._with_newer_crls({self.authorities.index(ca): crl})
            is_newer = ca not in self.anchor_crls or crl.number > self.anchor_crls[ca].number
            return replace(self, anchor_crls={**self.anchor_crls, ca: crl}) if is_newer else self
        raise last_error

    def with_crls(self, contents: Iterable[bytes]) -> "TrustStore":
        """Return a trust store with those of these CRLs that a trusted CA has signed."""
        trust = self
        for content in contents:
            with contextlib.suppress(RemoteError):  # its CA is no longer trusted
                trust = trust.with_crl(content)
        return trust

    def merged(self, other: "TrustStore") -> "TrustStore":
        """Return a trust store with this store's CAs and, for each, the newer CRL of the two stores."""
        other_crls = dict(zip(other.authorities, other.crls, strict=True))
        return self._with_newer_crls(
            {index: other_crls[each] for index, each in enumerate(self.authorities) if each in other_crls}
        )

    def _with_newer_crls(self, crls: dict[int, RevocationList]) -> "TrustStore":
        newest = (max(each, crls.get(index, each), key=lambda crl: crl.number) for index, each in enumerate(self.crls))
        return replace(self, crls=tuple(newest))


def split_crls(content: bytes) -> list[bytes]:
    """Return the CRLs in a PEM bundle."""
    return _CRL_PEM_BLOCK.findall(content)


def _parse_bundle(content: bytes, path: Path) -> tuple[x509.Certificate, ...]:
    try:
        authorities = tuple(x509.load_pem_x509_certificates(content))
        for each in authorities:
            each.public_key()  # force parsing, which is lazy
    except X509_ERRORS:
        raise CertificateError(path, "is not a PEM certificate; install the CA's ca.pem") from None
    return authorities


def _latest_crl(crls: Iterable[bytes], authority: x509.Certificate) -> RevocationList:
    """Return the latest of the CRLs that this CA signed. Raises RemoteError if it signed none."""
    parsed = []
    for each in crls:
        with contextlib.suppress(RemoteError):  # signed by the other CA
            parsed.append(parse_crl(each, authority))
    if not parsed:
        raise RemoteError("the CA's revocation list is missing")
    return max(parsed, key=lambda each: each.number)
