"""Whom a node trusts: the cluster's authorities, each with its newest revocation list.

There is one authority, or two while one takes the other's place.
"""

import contextlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509

from appliance.mesh.pki.authority import Authority, certificate_pem
from appliance.mesh.pki.certificates import MALFORMED, is_issued_by
from appliance.mesh.pki.revocations import RevocationList, parse_list, revoke
from appliance.storage.guarded import read_file
from appliance.words.errors import OperatorError, RemoteError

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
