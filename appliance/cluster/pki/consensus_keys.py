"""A member's consensus keys, which sign its votes. The key file holds several keys during a key rotation."""

import contextlib
import re
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ec import ECDSA, EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from appliance.cluster.pki.anchors import decode_consensus_key, encode_consensus_key
from appliance.cluster.pki.certificates import X509_ERRORS
from appliance.common.errors import OperatorError
from appliance.common.ids import NodeName
from appliance.system.secret_files import read_secret

_KEY_PEM_BLOCK = re.compile(rb"-----BEGIN PRIVATE KEY-----.*?-----END PRIVATE KEY-----", re.DOTALL)


def vote_label(cluster: str) -> bytes:
    """Return the domain separation label that precedes a signed vote."""
    return b"p2pfl-node/consensus/1\x00" + cluster.encode() + b"\x00"


def read_consensus_keys(path: Path) -> dict[bytes, EllipticCurvePrivateKey]:
    """Return the private keys in a file by their public keys, oldest first. Raises OperatorError."""
    try:
        blocks = _KEY_PEM_BLOCK.findall(read_secret(path))
        keys = [load_pem_private_key(block, password=None) for block in blocks]
    except X509_ERRORS:
        keys = []

    usable = {encode_consensus_key(key): key for key in keys if isinstance(key, EllipticCurvePrivateKey)}
    if not usable:
        raise OperatorError(
            f"{path}: is not a consensus key", remedy="restore it, or run p2pfl-node member update --new-key"
        )
    return usable


class ConsensusKeys:
    """The keys in a file, which is read again if an unknown key is asked for. Raises OperatorError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._keys = read_consensus_keys(path)
        self._read_version = (0, 0)
        """The inode and the change time of the file when ``find`` last read it."""

    def find(self, public_key: bytes) -> EllipticCurvePrivateKey | None:
        """Return the private key of a public key; None if this node does not have it."""
        if public_key not in self._keys:
            with contextlib.suppress(OSError, OperatorError):  # the node reports the missing key
                stat = self._path.stat()
                version = (stat.st_ino, stat.st_ctime_ns)
                if version != self._read_version:
                    self._read_version = version
                    self._keys |= read_consensus_keys(self._path)
        return self._keys.get(public_key)


class VoteVerifier:
    """Verifies votes by the consensus keys of a membership (``raft.quorum_certificates.VerifyingKeys``)."""

    def __init__(self, cluster: str) -> None:
        self._label = vote_label(cluster)

    def verify(self, node: NodeName, content: bytes, signature: bytes, key: bytes = b"") -> bool:  # noqa: ARG002 - part of the interface
        """Return whether the signature is valid for the key."""
        public_key = decode_consensus_key(key)
        if public_key is None:
            return False

        try:
            public_key.verify(signature, self._label + content, ECDSA(SHA256()))
        except X509_ERRORS:
            return False
        return True
