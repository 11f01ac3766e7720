"""Whom a node trusts: the cluster's authorities, each with its newest revocation list.

There is one authority, or two while one takes the other's place.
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
from appliance.pki.certificates import MALFORMED, is_issued_by
from appliance.storage.secret_files import read_file

# Revocation lists: X.509 CRLs of the cluster's authority (RFC 5280, section 5). Parsing only, no file and no network.
#
# A list counts for ever, until one with a higher number takes its place: its ``nextUpdate`` is the day on which the
# authority expires. A list that expired would either let revoked nodes in again, or keep everybody out.


_CLOCK_SKEW = timedelta(hours=1)
_PEM = b"-----BEGIN X509 CRL-----"


@dataclass(frozen=True)
class RevocationList:
    """The serial numbers of certificates that don't count any more.

    Attributes:
        number: higher in each later list; the first list has 1, and revokes nothing.
        der: the list itself.
    """

    number: int
    serials: frozenset[int]
    der: bytes

    @property
    def pem(self) -> bytes:
        """The list as PEM."""
        return x509.load_der_x509_crl(self.der).public_bytes(Encoding.PEM)


def parse_list(content: bytes, ca: x509.Certificate) -> RevocationList:
    """Parse a list, PEM or DER.

    Raises:
        RemoteError: not a valid list, or not this authority's; the reason quotes nothing of it.
    """
    try:
        is_pem = _PEM in content  # an editor may have put something before it
        crl = x509.load_pem_x509_crl(content) if is_pem else x509.load_der_x509_crl(content)
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        key = ca.public_key()
        # The signature first: names that nobody signed need not be parsed, and the library warns of odd ones.
        is_ours = crl.is_signature_valid(key) and crl.issuer == ca.subject  # type: ignore[arg-type]  # a key it can't be
        serials = frozenset(revoked.serial_number for revoked in crl)
    except MALFORMED:
        raise RemoteError("revocation list: not a valid list") from None
    if not is_ours:
        raise RemoteError("revocation list: is not signed by this cluster's authority")
    if number < 1:
        raise RemoteError("revocation list: has no number")
    return RevocationList(number, serials, crl.public_bytes(Encoding.DER))


def revoke(
    authority: Authority,
    serials: Collection[int],
    before: RevocationList | None = None,
    now: datetime | None = None,
) -> RevocationList:
    """Return the authority's next list: it has these serial numbers, and those of the list before, if there is one."""
    now = now or datetime.now(UTC)
    number, known = (before.number, before.serials) if before else (0, frozenset[int]())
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
    for serial in sorted(known | set(serials)):
        revoked = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now - _CLOCK_SKEW).build()
        builder = builder.add_revoked_certificate(revoked)
    crl = builder.sign(authority.key, SHA256())
    return parse_list(crl.public_bytes(Encoding.DER), authority.certificate)


_LIST = re.compile(rb"-----BEGIN X509 CRL-----.*?-----END X509 CRL-----\n?", re.DOTALL)


@dataclass(frozen=True)
class TrustStore:
    """The authorities, and their lists in the same order."""

    authorities: tuple[x509.Certificate, ...]
    lists: tuple[RevocationList, ...]

    @classmethod
    def of(cls, authority: Authority) -> "TrustStore":
        """Return the trust in a new authority, which has revoked nothing."""
        return cls((authority.certificate,), (revoke(authority, ()),))

    @classmethod
    def read(cls, path: Path) -> "TrustStore":
        """Read a file with what ``pem`` returns. Raises OperatorError."""
        content = read_file(path)
        try:
            authorities = tuple(x509.load_pem_x509_certificates(content))
            for each in authorities:
                each.public_key()  # it is parsed only when it is asked for
        except MALFORMED:
            raise OperatorError(f"{path}: is not a certificate in PEM; put the authority's ca.pem in place") from None
        try:
            lists = [_newest(_LIST.findall(content), each) for each in authorities]
        except RemoteError as error:
            raise OperatorError(f"{path}: {error.reason}; put the authority's ca.pem in place as it is") from None
        return cls(authorities, tuple(lists))

    @property
    def pem(self) -> bytes:
        """The authorities and their lists, as TLS reads them too."""
        return b"".join([*map(certificate_pem, self.authorities), *(each.pem for each in self.lists)])

    @property
    def revoked(self) -> frozenset[int]:
        """The serial numbers of the certificates that don't count any more."""
        return frozenset().union(*(each.serials for each in self.lists))

    def issuer_of(self, certificate: x509.Certificate) -> x509.Certificate | None:
        """Return the authority that issued a certificate as a node's; None if none of these did."""
        return next((each for each in self.authorities if is_issued_by(certificate, each)), None)

    def newer(self, content: bytes) -> "TrustStore":
        """Return this trust with a revocation list, PEM or DER, if that is newer.

        Raises:
            RemoteError: the content is not a list, or of another authority.
        """
        problem: RemoteError  # there is always an authority
        for place, authority in enumerate(self.authorities):
            try:
                return self._with({place: parse_list(content, authority)})
            except RemoteError as error:
                problem = error
        raise problem

    def merged(self, other: "TrustStore") -> "TrustStore":
        """Return these authorities, with the newest lists of both."""
        known = dict(zip(other.authorities, other.lists, strict=True))
        return self._with({place: known[each] for place, each in enumerate(self.authorities) if each in known})

    def _with(self, lists: dict[int, RevocationList]) -> "TrustStore":
        newest = (
            max(each, lists.get(place, each), key=lambda found: found.number) for place, each in enumerate(self.lists)
        )
        return TrustStore(self.authorities, tuple(newest))


def _newest(lists: Iterable[bytes], authority: x509.Certificate) -> RevocationList:
    """Return the newest list that an authority has signed. Raises RemoteError if it has signed none of them."""
    found = []
    for each in lists:
        with contextlib.suppress(RemoteError):  # the other authority's
            found.append(parse_list(each, authority))
    if not found:
        raise RemoteError("the authority's revocation list is missing")
    return max(found, key=lambda each: each.number)
