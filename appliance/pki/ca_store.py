"""The CA's directory: its key and certificate, every certificate that it has issued, and its CRL.

ca.pem, ca.key
issued/NAME-SERIAL.pem     serial number in hex
revoked.pem                the latest CRL; absent until the first revocation
"""

from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from cryptography import x509

from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName
from appliance.pki.authority import Authority, certificate_pem
from appliance.pki.certificates import is_valid_at, node_name_of
from appliance.pki.identity import read_certificate
from appliance.pki.trust_store import RevocationList, TrustStore, revoke
from appliance.storage.files import write_atomically
from appliance.storage.secret_files import read_file, read_guarded

_PUBLIC = 0o644


@dataclass(frozen=True)
class CaStore:
    """A CA with its record of issued and revoked certificates."""

    folder: Path
    authority: Authority

    @classmethod
    def open(cls, folder: Path) -> "CaStore":
        """Load a CA directory. Raises OperatorError."""
        return cls(folder, Authority.parse(read_guarded(folder / "ca.key"), read_file(folder / "ca.pem")))

    @property
    def revoked(self) -> RevocationList:
        """The current CRL. Raises OperatorError if the file is corrupt."""
        trust, path = TrustStore.read(self.folder / "ca.pem"), self.folder / "revoked.pem"
        if not path.exists():
            return trust.lists[0]
        try:
            return trust.newer(read_file(path)).lists[0]
        except RemoteError as error:
            raise OperatorError(f"{path}: {error.reason}; restore the latest CRL from a node") from None

    def issued(self) -> list[x509.Certificate]:
        """Return all issued certificates, sorted by node name and then oldest first."""
        found = [read_certificate(path) for path in (self.folder / "issued").glob("*.pem")]
        return sorted(found, key=lambda each: (node_name_of(each) or "", each.not_valid_before_utc))

    def in_force(self, node: NodeName, now: datetime) -> list[x509.Certificate]:
        """Return a node's certificates that are valid at ``now`` and not revoked."""
        revoked = self.revoked.serials
        return [
            each
            for each in self.issued()
            if node_name_of(each) == node and is_valid_at(each, now) and each.serial_number not in revoked
        ]

    def record(self, certificate: x509.Certificate) -> None:
        """Save an issued certificate, so that it can later be revoked by node name."""
        issued = self.folder / "issued"
        issued.mkdir(mode=0o700, exist_ok=True)
        name = f"{node_name_of(certificate)}-{certificate.serial_number:x}.pem"
        write_atomically(issued / name, certificate_pem(certificate), _PUBLIC)

    def revoke(self, what: str) -> list[x509.Certificate]:
        """Revoke all certificates of a node name, or the one in a file. Return those that are newly revoked.

        Raises:
            OperatorError: no certificate was issued for that name, or the file is not a certificate from this CA.
        """
        before = self.revoked
        named = [each for each in self.issued() if node_name_of(each) == what]
        chosen = named or [self._from_file(Path(what))]
        fresh = [each for each in chosen if each.serial_number not in before.serials]
        if fresh:
            after = revoke(self.authority, [each.serial_number for each in fresh], before)
            write_atomically(self.folder / "revoked.pem", after.pem, _PUBLIC)
        return fresh

    def _from_file(self, path: Path) -> x509.Certificate:
        if not path.exists():
            raise OperatorError(f"{path}: this CA issued no certificate for that name, and there is no such file")
        certificate = read_certificate(path)
        if certificate.issuer != self.authority.certificate.subject:
            raise OperatorError(f"{path}: was not issued by the CA in {self.folder}")
        return certificate
