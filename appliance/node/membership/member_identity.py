"""Creates and replaces a member's identity under its own trust anchor. No key is ever overwritten without a copy.

NAME.member.json, pki/member/{ca.pem,node.pem,node.key,consensus.key}
NAME.new.member.json, pki/member.new/...     an identity that is to replace it
"""

import contextlib
import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from appliance.cluster.pki.anchors import build_anchor, encode_consensus_key, find_anchor_error, find_chain
from appliance.cluster.pki.authority import Authority, certificate_pem, generate_key, key_pem
from appliance.cluster.pki.ca_store import CaStore
from appliance.cluster.pki.certificate_files import build_csr, host_name, select_certificate
from appliance.cluster.pki.certificates import X509_ERRORS, CertificateError
from appliance.cluster.pki.consensus_keys import read_consensus_keys
from appliance.cluster.pki.identity import NodeIdentity, read_certificate
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.config.cluster_file import MemberFile, encode_file, member_file_path, read_member_file
from appliance.config.config import MEMBER_PKI
from appliance.protocol.members import Anchor, MemberRecord
from appliance.protocol.settings import Identity, Member
from appliance.system.files import replace_durably, unused_path, write_atomically
from appliance.system.secret_files import read_secret

PUBLIC_MODE, PRIVATE_MODE = 0o644, 0o600


@dataclass(frozen=True)
class MemberIdentity:
    """The files of a member's identity. All methods raise OperatorError.

    Attributes:
        directory: that of the cluster file.
        is_replacement: the identity is not in use, and waits until a majority has replaced the member's anchor.
    """

    directory: Path
    name: NodeName
    is_replacement: bool = False

    @property
    def pki(self) -> Path:
        return self.directory / f"{MEMBER_PKI}{'.new' if self.is_replacement else ''}"

    @property
    def files(self) -> Identity:
        return Identity(self.pki / "ca.pem", self.pki / "node.pem", self.pki / "node.key")

    @property
    def consensus_key(self) -> Path:
        return self.pki / "consensus.key"

    @property
    def member_file(self) -> Path:
        return member_file_path(self.directory, f"{self.name}.new" if self.is_replacement else self.name)

    def create_root(self, ca_directory: Path) -> None:
        """Create a root CA, and the node's key and certificate."""
        if ca_directory.exists() and not (ca_directory.is_dir() and not any(ca_directory.iterdir())):
            raise OperatorError(f"{ca_directory}: already exists and is never overwritten; choose another with --ca")
        key, authority = self._load_or_create_key(), Authority.create(self.name, is_anchor=True)
        ca, certificate = TrustStore.from_authority(authority).pem, authority.issue(self.name, key.public_key())
        make_directory(ca_directory)
        write_atomically(ca_directory / "ca.key", key_pem(authority.key), PRIVATE_MODE, overwrite=False)
        write_atomically(ca_directory / "ca.pem", ca, PUBLIC_MODE)
        CaStore(ca_directory, authority).record(certificate)
        write_atomically(self.files.ca, ca, PUBLIC_MODE)
        write_atomically(self.files.certificate, certificate_pem(certificate), PUBLIC_MODE)

    def request_certificate(self, subject: x509.Name, host: str | None) -> Path:
        """Write a signing request for a corporate CA, and return its path. A repeated request keeps the key."""
        path = self.member_file.with_name(self.member_file.name.removesuffix("member.json") + "csr")
        names = [host_name(host)] if host else []
        write_atomically(path, build_csr(self._load_or_create_key(), subject, names), PUBLIC_MODE)
        return path

    def install_chain(self, certificates: Sequence[x509.Certificate]) -> None:
        """Install the certificate that a corporate CA has issued for ``request_certificate``, and its chain."""
        if not self.files.private_key.exists():
            raise OperatorError(f"{self.files.private_key}: is missing; first make a key and a request, with --csr")
        _, certificate, chain = verify_chain(self.name, self.files.private_key, certificates)
        write_atomically(self.files.ca, b"".join(map(certificate_pem, chain)), PUBLIC_MODE)
        write_atomically(self.files.certificate, certificate_pem(certificate), PUBLIC_MODE)

    def write_member_file(self, address: Member) -> MemberFile:
        """Write the member file for the installed certificate."""
        anchor = NodeIdentity.load(self.files, self.name, is_anchored=True).anchor
        key = [*read_consensus_keys(self.consensus_key)][-1] if self.consensus_key.exists() else self.add_key()
        return self.save_record(MemberRecord(address.address, anchor, key))

    def save_record(self, record: MemberRecord) -> MemberFile:
        """Write the member file."""
        file = MemberFile(name=self.name, record=record)
        write_atomically(self.member_file, encode_file(file), PUBLIC_MODE)
        return file

    def add_key(self) -> bytes:
        """Append a new consensus key to the file, and return its public key."""
        key, previous = generate_key(), read_secret(self.consensus_key) if self.consensus_key.exists() else b""
        write_atomically(self.consensus_key, previous + key_pem(key), PRIVATE_MODE)
        return encode_consensus_key(key)

    def is_certified_by(self, record: MemberRecord) -> bool:
        """Return whether a record's trust anchor certifies this identity."""
        path = self.files.certificate
        return bool(record.anchor and path.exists() and find_chain(record.anchor, read_certificate(path)))

    def activate(self) -> Path:
        """Put this replacement in use, and return the directory that then has the former identity."""
        current = MemberIdentity(self.directory, self.name)
        former = unused_path(current.pki.with_suffix(".former"))
        if current.pki.exists():
            replace_durably(current.pki, former)
        replace_durably(self.pki, current.pki)
        replace_durably(self.member_file, current.member_file)
        return former

    def _load_or_create_key(self) -> EllipticCurvePrivateKey:
        make_directory(self.directory, 0o755)
        make_directory(self.pki.parent)
        make_directory(self.pki)
        if not self.files.private_key.exists():
            write_atomically(self.files.private_key, key_pem(generate_key()), PRIVATE_MODE, overwrite=False)
        return read_private_key(self.files.private_key)


def find_own_name(directory: Path, *, is_replacement: bool = False) -> NodeName | None:
    """Return the member whose keys are in a directory, which may also have the member files of others."""
    for path in sorted(directory.glob("*.member.json")):
        try:
            file = read_member_file(path)
        except OperatorError:
            continue
        identity = MemberIdentity(directory, file.name, is_replacement)
        if path == identity.member_file and identity.is_certified_by(file.record):
            return file.name
    return None


def verify_chain(
    name: NodeName, key_path: Path, certificates: Sequence[x509.Certificate]
) -> tuple[Anchor, x509.Certificate, list[x509.Certificate]]:
    """Return the anchor, the key's certificate and its CAs, if peers would accept them. Raises OperatorError."""
    certificate = select_certificate(certificates, read_private_key(key_path))
    # Of a CA's several certificates, prefer a self-signed one to a cross-signed one, and then the newest.
    preferred = sorted(certificates, key=lambda ca: (ca.issuer == ca.subject, ca.not_valid_after_utc), reverse=True)
    anchor = build_anchor(certificate, preferred)
    if problem := find_anchor_error({name: MemberRecord("", anchor, encode_consensus_key(generate_key()))}):
        raise OperatorError(f"{problem}: each needs the basic constraint CA:TRUE")
    chain = find_chain(anchor, certificate)
    with tempfile.TemporaryDirectory() as directory:
        files = Identity(Path(directory, "ca.pem"), Path(directory, "node.pem"), key_path)
        files.ca.write_bytes(b"".join(map(certificate_pem, chain)))
        files.certificate.write_bytes(certificate_pem(certificate))
        try:
            NodeIdentity.load(files, name, is_anchored=True)
        except CertificateError as error:  # its message names a temporary file
            subject = "a CA in the chain: " if error.path == files.ca else ""
            raise OperatorError(subject + error.problem) from None
    return anchor, certificate, chain


def read_private_key(path: Path) -> EllipticCurvePrivateKey:
    """Read a node's private key. Raises OperatorError."""
    with contextlib.suppress(*X509_ERRORS):
        if isinstance(key := load_pem_private_key(read_secret(path), None), EllipticCurvePrivateKey):
            return key
    raise OperatorError(f"{path}: is not a private key; move it away, and make a new signing request")


def make_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory if it is missing. Root gives it to its parent's owner, who runs the node."""
    try:
        if not path.is_dir():
            path.mkdir(parents=True)
            path.chmod(mode)
            if os.geteuid() == 0:
                owner = path.parent.stat()
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
    except PermissionError:
        raise OperatorError(f"{path}: permission denied; run it with sudo, or choose another --config") from None
    except OSError as error:
        raise OperatorError(f"{path}: can't be created ({error.strerror})") from None
