"""The CA's directory: its key and certificate, every certificate that it has issued, and its CRL.

ca.pem, ca.key
issued/NAME-SERIAL.pem     serial number in hex
revoked.pem                the latest CRL; absent until the first revocation
"""

from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from cryptography import x509

from appliance.cluster.pki.authority import Authority, certificate_pem
from appliance.cluster.pki.certificates import get_node_name, is_valid_at
from appliance.cluster.pki.identity import read_certificate
from appliance.cluster.pki.trust_store import RevocationList, TrustStore, revoke
from appliance.common.errors import OperatorError, RemoteError
from appliance.common.ids import NodeName
from appliance.system.files import write_atomically
from appliance.system.secret_files import read_file, read_secret

_PUBLIC_MODE = 0o644


@dataclass(frozen=True)
class CaStore:
    """A CA with its record of issued and revoked certificates."""

    directory: Path
    authority: Authority

    @classmethod
    def open(cls, directory: Path) -> "CaStore":
        """Load a CA directory. Raises OperatorError."""
        key = read_secret(directory / "ca.key")
        certificate = read_file(directory / "ca.pem")
        return cls(directory=directory, authority=Authority.parse(key, certificate))

    @property
    def crl(self) -> RevocationList:
        """The current CRL. Raises OperatorError if the file is corrupt."""
        trust = TrustStore.read(self.directory / "ca.pem")
        path = self.directory / "revoked.pem"
        if path.exists():
            try:
                trust = trust.with_crl(read_file(path))
            except RemoteError as error:
                raise OperatorError(f"{path}: {error.reason}", remedy="restore the latest CRL from a node") from None
        return trust.crls[0]

    def issued(self) -> list[x509.Certificate]:
        """Return all issued certificates, sorted by node name and then oldest first."""

        def name_and_start(certificate: x509.Certificate) -> tuple[str, datetime]:
            name = get_node_name(certificate) or ""
            return name, certificate.not_valid_before_utc

        paths = (self.directory / "issued").glob("*.pem")
        certificates = [read_certificate(path) for path in paths]
        return sorted(certificates, key=name_and_start)

    def valid_certificates(self, node: NodeName, now: datetime) -> list[x509.Certificate]:
        """Return a node's certificates that are valid at ``now`` and not revoked."""
        revoked = self.crl.serials
        certificates = [cert for cert in self.issued() if get_node_name(cert) == node]
        return [cert for cert in certificates if is_valid_at(cert, now) and cert.serial_number not in revoked]

    def record(self, certificate: x509.Certificate) -> None:
        """Save an issued certificate, so that it can later be revoked by node name."""
        issued = self.directory / "issued"
        issued.mkdir(mode=0o700, exist_ok=True)
        name = f"{get_node_name(certificate)}-{certificate.serial_number:x}.pem"
        write_atomically(issued / name, certificate_pem(certificate), _PUBLIC_MODE)

    def revoke(self, name_or_path: str) -> list[x509.Certificate]:
        """Revoke all certificates of a node name, or the certificate in a file. Return the newly revoked certificates.

        Raises:
            OperatorError: no certificate was issued for that name, or the file is not a certificate from this CA.
        """
        old_crl = self.crl
        selected = [cert for cert in self.issued() if get_node_name(cert) == name_or_path]
        if not selected:
            selected = [self._from_file(Path(name_or_path))]

        newly_revoked = [cert for cert in selected if cert.serial_number not in old_crl.serials]
        if newly_revoked:
            serials = [cert.serial_number for cert in newly_revoked]
            new_crl = revoke(self.authority, serials, previous=old_crl)
            write_atomically(self.directory / "revoked.pem", new_crl.pem, _PUBLIC_MODE)
        return newly_revoked

    def _from_file(self, path: Path) -> x509.Certificate:
        if not path.exists():
            raise OperatorError(f"{path}: this CA issued no certificate for that name, and there is no such file")
        certificate = read_certificate(path)
        if certificate.issuer != self.authority.certificate.subject:
            raise OperatorError(f"{path}: was not issued by the CA in {self.directory}")
        return certificate
