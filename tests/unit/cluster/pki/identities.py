"""Identities on disk, for tests that need real certificates."""

from datetime import datetime
from pathlib import Path

from appliance.cluster.pki.authority import Authority, certificate_pem, generate_key, key_pem
from appliance.cluster.pki.trust_store import TrustStore
from appliance.protocol.settings import Identity


def write_identity(parent: Path, authority: Authority, name: str, *, now: datetime | None = None) -> Identity:
    """Write a CA certificate, a node certificate and its key into a subdirectory."""
    directory = parent / f"{name}-{authority.certificate.serial_number}"
    directory.mkdir(exist_ok=True)
    key = generate_key()
    (directory / "ca.pem").write_bytes(TrustStore.from_authority(authority).pem)
    (directory / "node.pem").write_bytes(
        certificate_pem(authority.issue(name, key.public_key(), host="127.0.0.1", now=now))
    )
    (directory / "node.key").touch(0o600)
    (directory / "node.key").write_bytes(key_pem(key))
    return Identity(
        ca=directory / "ca.pem",
        certificate=directory / "node.pem",
        private_key=directory / "node.key",
    )
