"""A node's trust store: the cluster's CAs, each with its latest CRL (RFC 5280, section 5).

There is one CA, or two during a CA rotation.

A CRL stays in effect until one with a higher number supersedes it: its ``nextUpdate`` is the CA's own expiry date. A
CRL that expired would either readmit revoked nodes or lock out all nodes.
"""

import contextlib
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from appliance.common.errors import OperatorError, RemoteError
from appliance.pki.authority import Authority, certificate_pem
from appliance.pki.certificates import X509_ERRORS, is_issued_by
from appliance.storage.secret_files import read_file

_CLOCK_SKEW = timedelta(hours=1)
_CRL_PEM_HEADER = b"-----BEGIN X509 CRL-----"


@dataclass(frozen=True)
class RevocationList:
    """A parsed CRL.

    Attributes:
        number: the CRL number, which increases with each list. A CA's first list has number 1 and is empty.
        serials: the serial numbers of the revoked certificates.
        der: the encoded CRL.
    """

    number: int
    serials: frozenset[int]
    der: bytes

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
        is_pem = _CRL_PEM_HEADER in content  # an editor may have inserted text before it
        crl = x509.load_pem_x509_crl(content) if is_pem else x509.load_der_x509_crl(content)
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        key = ca.public_key()
        # Check the signature first: unsigned names need not be parsed, and the library warns about malformed ones.
        is_trusted = crl.is_signature_valid(key) and crl.issuer == ca.subject  # type: ignore[arg-type]  # a signing key
        serials = frozenset(revoked.serial_number for revoked in crl)
    except X509_ERRORS:
        raise RemoteError("revocation list: not a valid CRL") from None
    if not is_trusted:
        raise RemoteError("revocation list: is not signed by this cluster's CA")
    if number < 1:
        raise RemoteError("revocation list: has no CRL number")
    return RevocationList(number, serials, crl.public_bytes(Encoding.DER))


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
    """The trusted CA certificates, and their CRLs in the same order."""

    authorities: tuple[x509.Certificate, ...]
    crls: tuple[RevocationList, ...]

    @classmethod
    def from_authority(cls, authority: Authority) -> "TrustStore":
        """Return a trust store for a new CA, with an empty CRL."""
        return cls((authority.certificate,), (revoke(authority, ()),))

    @classmethod
    def read(cls, path: Path) -> "TrustStore":
        """Read a PEM bundle of CA certificates and their CRLs, as produced by ``pem``. Raises OperatorError."""
        content = read_file(path)
        try:
            authorities = tuple(x509.load_pem_x509_certificates(content))
            for each in authorities:
                each.public_key()  # force parsing, which is lazy
        except X509_ERRORS:
            raise OperatorError(f"{path}: is not a PEM certificate; install the CA's ca.pem") from None
        try:
            crls = [_latest_crl(_CRL_PEM_BLOCK.findall(content), each) for each in authorities]
        except RemoteError as error:
            raise OperatorError(f"{path}: {error.reason}; install the CA's ca.pem unmodified") from None
        return cls(authorities, tuple(crls))

    @property
    def pem(self) -> bytes:
        """The CA certificates and CRLs as one PEM bundle, which OpenSSL can also read."""
        return b"".join([*map(certificate_pem, self.authorities), *(each.pem for each in self.crls)])

    @property
    def revoked(self) -> frozenset[int]:
        """The serial numbers of all revoked certificates."""
        return frozenset().union(*(each.serials for each in self.crls))

    def find_issuer(self, certificate: x509.Certificate) -> x509.Certificate | None:
        """Return the trusted CA that issued this node certificate, or None."""
        return next((each for each in self.authorities if is_issued_by(certificate, each)), None)

    def with_crl(self, content: bytes) -> "TrustStore":
        """Return a trust store with this CRL (PEM or DER), if it is newer than the current one.

        Raises:
            RemoteError: the content is not a CRL from a trusted CA.
        """
        last_error: RemoteError  # always assigned: there is at least one CA
        for index, authority in enumerate(self.authorities):
            try:
                return self._with_newer_crls({index: parse_crl(content, authority)})
            except RemoteError as error:
                last_error = error
        raise last_error

    def merged(self, other: "TrustStore") -> "TrustStore":
        """Return a trust store with this store's CAs and, for each, the newer CRL of the two stores."""
        other_crls = dict(zip(other.authorities, other.crls, strict=True))
        return self._with_newer_crls(
            {index: other_crls[each] for index, each in enumerate(self.authorities) if each in other_crls}
        )

    def _with_newer_crls(self, crls: dict[int, RevocationList]) -> "TrustStore":
        newest = (max(each, crls.get(index, each), key=lambda crl: crl.number) for index, each in enumerate(self.crls))
        return TrustStore(self.authorities, tuple(newest))


def _latest_crl(crls: Iterable[bytes], authority: x509.Certificate) -> RevocationList:
    """Return the latest of the CRLs that this CA signed. Raises RemoteError if it signed none."""
    parsed = []
    for each in crls:
        with contextlib.suppress(RemoteError):  # signed by the other CA
            parsed.append(parse_crl(each, authority))
    if not parsed:
        raise RemoteError("the CA's revocation list is missing")
    return max(parsed, key=lambda each: each.number)
