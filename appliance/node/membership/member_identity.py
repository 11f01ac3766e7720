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

PUBLIC_MODE = 0o644
PRIVATE_MODE = 0o600


@dataclass(frozen=True)
class MemberIdentity:
    """The files of a member's identity. All methods raise OperatorError.

    Attributes:
        directory: the directory of the cluster file.
        is_replacement: the identity is not in use, and waits until a majority has replaced the member's anchor.
    """

    directory: Path
    name: NodeName
    is_replacement: bool = False

    @property
    def pki(self) -> Path:
        if self.is_replacement:
            return self.directory / f"{MEMBER_PKI}.new"
        return self.directory / MEMBER_PKI

    @property
    def files(self) -> Identity:
        return Identity(ca=self.pki / "ca.pem", certificate=self.pki / "node.pem", private_key=self.pki / "node.key")

    @property
    def consensus_key(self) -> Path:
        return self.pki / "consensus.key"

    @property
    def member_file(self) -> Path:
        stem = f"{self.name}.new" if self.is_replacement else self.name
        return member_file_path(self.directory, stem)

    def create_root(self, ca_directory: Path) -> None:
        """Create a root CA, and the node's key and certificate."""
        is_empty_directory = ca_directory.is_dir() and not any(ca_directory.iterdir())
        if ca_directory.exists() and not is_empty_directory:
            raise OperatorError(
                f"{ca_directory}: already exists and is never overwritten", remedy="choose another with --ca"
            )

        key = self._load_or_create_key()
        authority = Authority.create(self.name, is_anchor=True)
        ca = TrustStore.from_authority(authority).pem
        certificate = authority.issue(self.name, key.public_key())

        make_directory(ca_directory)
        write_atomically(ca_directory / "ca.key", key_pem(authority.key), PRIVATE_MODE, overwrite=False)
        write_atomically(ca_directory / "ca.pem", ca, PUBLIC_MODE)
        CaStore(directory=ca_directory, authority=authority).record(certificate)

        write_atomically(self.files.ca, ca, PUBLIC_MODE)
        write_atomically(self.files.certificate, certificate_pem(certificate), PUBLIC_MODE)

    def request_certificate(self, subject: x509.Name, host: str | None) -> Path:
        """Write a signing request for a corporate CA, and return its path. A repeated request keeps the key."""
        prefix = self.member_file.name.removesuffix("member.json")
        path = self.member_file.with_name(f"{prefix}csr")

        names = [host_name(host)] if host else []
        key = self._load_or_create_key()
        write_atomically(path, build_csr(key, subject, names), PUBLIC_MODE)
        return path

    def install_chain(self, certificates: Sequence[x509.Certificate]) -> None:
        """Install the certificate that a corporate CA has issued for ``request_certificate``, and its chain."""
        if not self.files.private_key.exists():
            raise OperatorError(f"{self.files.private_key}: is missing; first make a key and a request, with --csr")

        _, certificate, chain = verify_chain(self.name, self.files.private_key, certificates)
        chain_pem = b"".join(certificate_pem(ca) for ca in chain)
        write_atomically(self.files.ca, chain_pem, PUBLIC_MODE)
        write_atomically(self.files.certificate, certificate_pem(certificate), PUBLIC_MODE)

    def write_member_file(self, address: Member) -> MemberFile:
        """Write the member file for the installed certificate."""
        anchor = NodeIdentity.load(self.files, self.name, is_anchored=True).anchor
        if self.consensus_key.exists():
            public_keys = list(read_consensus_keys(self.consensus_key))
            newest_key = public_keys[-1]
        else:
            newest_key = self.add_key()
        return self.save_record(MemberRecord(address=address.address, anchor=anchor, consensus_key=newest_key))

    def save_record(self, record: MemberRecord) -> MemberFile:
        """Write the member file."""
        file = MemberFile(name=self.name, record=record)
        write_atomically(self.member_file, encode_file(file), PUBLIC_MODE)
        return file

    def add_key(self) -> bytes:
        """Append a new consensus key to the file, and return its public key."""
        key = generate_key()
        previous = read_secret(self.consensus_key) if self.consensus_key.exists() else b""
        write_atomically(self.consensus_key, previous + key_pem(key), PRIVATE_MODE)
        return encode_consensus_key(key)

    def is_certified_by(self, record: MemberRecord) -> bool:
        """Return whether a record's trust anchor certifies this identity."""
        path = self.files.certificate
        if not record.anchor or not path.exists():
            return False
        chain = find_chain(record.anchor, read_certificate(path))
        return bool(chain)

    def activate(self) -> Path:
        """Put this replacement in use, and return the directory that then has the former identity."""
        current = MemberIdentity(directory=self.directory, name=self.name)
        former = unused_path(current.pki.with_suffix(".former"))
        if current.pki.exists():
            replace_durably(current.pki, former)
        replace_durably(self.pki, current.pki)
        replace_durably(self.member_file, current.member_file)
        return former

    def _load_or_create_key(self) -> EllipticCurvePrivateKey:
        make_directory(self.directory, mode=0o755)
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

        identity = MemberIdentity(directory=directory, name=file.name, is_replacement=is_replacement)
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

    # Only the anchor is checked here, so the record gets a throwaway consensus key.
    throwaway_key = encode_consensus_key(generate_key())
    record = MemberRecord(address="", anchor=anchor, consensus_key=throwaway_key)
    if problem := find_anchor_error({name: record}):
        raise OperatorError(f"{problem}: each needs the basic constraint CA:TRUE")

    chain = find_chain(anchor, certificate)
    with tempfile.TemporaryDirectory() as directory:
        files = Identity(ca=Path(directory, "ca.pem"), certificate=Path(directory, "node.pem"), private_key=key_path)
        chain_pem = b"".join(certificate_pem(ca) for ca in chain)
        files.ca.write_bytes(chain_pem)
        files.certificate.write_bytes(certificate_pem(certificate))

        try:
            NodeIdentity.load(files, name, is_anchored=True)
        except CertificateError as error:  # its message names a temporary file
            if error.path == files.ca:
                raise OperatorError(f"a CA in the chain: {error.problem}") from None
            raise OperatorError(error.problem) from None
    return anchor, certificate, chain


def read_private_key(path: Path) -> EllipticCurvePrivateKey:
    """Read a node's private key. Raises OperatorError."""
    with contextlib.suppress(*X509_ERRORS):
        key = load_pem_private_key(read_secret(path), password=None)
        if isinstance(key, EllipticCurvePrivateKey):
            return key
    raise OperatorError(f"{path}: is not a private key", remedy="move it away, and make a new signing request")


def make_directory(path: Path, mode: int = 0o700) -> None:
    """Create a directory if it is missing. If run as root, give it to its parent's owner, who runs the node."""
    try:
        if not path.is_dir():
            path.mkdir(parents=True)
            path.chmod(mode)
            if os.geteuid() == 0:
                owner = path.parent.stat()
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
    except PermissionError:
        raise OperatorError(
            f"{path}: permission denied", remedy="run it with sudo, or choose another --config"
        ) from None
    except OSError as error:
        raise OperatorError(f"{path}: can't be created ({error.strerror})") from None
