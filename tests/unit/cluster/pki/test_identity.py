"""Loading and issuing node identities, and the error for each kind of invalid file."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from appliance.cluster.pki.authority import (
    NODE_LIFETIME,
    Authority,
    certificate_pem,
    csr_pem,
    generate_key,
    key_pem,
)
from appliance.cluster.pki.certificates import get_cluster_name, get_node_name, is_issued_by
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.trust_store import TrustStore, revoke
from appliance.common.errors import OperatorError
from appliance.protocol.settings import Identity
from appliance.system.secret_files import read_secret
from tests.unit.cluster.pki.identities import write_identity

AUTHORITY = Authority.create("test")
OTHER_AUTHORITY = Authority.create("test")


def test_valid_identity_loads(tmp_path: Path) -> None:
    identity = NodeIdentity.load(write_identity(tmp_path, AUTHORITY, "node0"), "node0")
    certificate = x509.load_der_x509_certificate(identity.certificate_der)
    assert get_node_name(certificate) == "node0"
    assert is_issued_by(certificate, AUTHORITY.certificate)
    assert not is_issued_by(certificate, OTHER_AUTHORITY.certificate)
    assert identity.expires_at == certificate.not_valid_after_utc
    assert identity.expires_at - datetime.now(UTC) > NODE_LIFETIME - timedelta(minutes=5)
    assert get_cluster_name(identity.trust.authorities[0]) == "test"


def _remove_ca(files: Identity) -> None:
    files.ca.unlink()


def _remove_key(files: Identity) -> None:
    files.private_key.unlink()


def _group_readable_key(files: Identity) -> None:
    files.private_key.chmod(0o640)


def _other_key(files: Identity) -> None:
    files.private_key.write_bytes(key_pem(generate_key()))


def _rsa_key(files: Identity) -> None:
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    files.private_key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def _malformed_key(files: Identity) -> None:
    files.private_key.write_bytes(b"-----BEGIN rubbish")


def _empty_certificate(files: Identity) -> None:
    files.certificate.write_bytes(b"")


def _foreign_ca(files: Identity) -> None:
    files.ca.write_bytes(TrustStore.from_authority(OTHER_AUTHORITY).pem)


@pytest.mark.parametrize(
    ("damage", "file", "reason"),
    [
        (_remove_ca, "ca", "is missing"),
        (_remove_key, "private_key", "is missing"),
        (_group_readable_key, "private_key", "chmod 600"),
        (_other_key, "private_key", "not match"),
        (_rsa_key, "private_key", "not an elliptic-curve key"),
        (_malformed_key, "private_key", "not an unencrypted PEM"),
        (_empty_certificate, "certificate", "not a PEM certificate"),
        (_foreign_ca, "certificate", "not signed"),
    ],
)
def test_invalid_identity_file_error_names_file(
    tmp_path: Path, damage: Callable[[Identity], None], file: str, reason: str
) -> None:
    files = write_identity(tmp_path, AUTHORITY, "node0")
    damage(files)
    with pytest.raises(OperatorError, match=reason) as error:
        NodeIdentity.load(files, "node0")
    assert str(error.value).startswith(str(getattr(files, file)))
    assert "\n" not in str(error.value)


EDITOR_CHANGES: dict[str, Callable[[bytes], bytes]] = {
    "byte-order mark": lambda content: b"\xef\xbb\xbf" + content,
    "empty first line": lambda content: b"\n" + content,
    "indented": lambda content: b"".join(b"    " + line for line in content.splitlines(keepends=True)),
    "text before": lambda content: b"The files of node0:\n" + content,
    "Windows": lambda content: content.replace(b"\n", b"\r\n"),
}
"""Changes that a text editor may make when it saves a file."""


@pytest.mark.parametrize("reformat", EDITOR_CHANGES.values(), ids=EDITOR_CHANGES.keys())
def test_pem_files_reformatted_by_editor_still_load(tmp_path: Path, reformat: Callable[[bytes], bytes]) -> None:
    files = write_identity(tmp_path, AUTHORITY, "node0")
    for path in (files.ca, files.certificate, files.private_key):
        path.write_bytes(reformat(path.read_bytes()))
    identity = NodeIdentity.load(files, "node0")
    identity.use_trust_store(identity.trust, tmp_path / "trust.pem")
    identity.server_context()
    identity.client_context()
    crl = revoke(AUTHORITY, [5], identity.trust.crls[0])
    assert identity.trust.with_crl(reformat(crl.pem)).revoked == {5}


def test_load_rejects_identity_that_tls_cannot_use(tmp_path: Path) -> None:
    """This makes ``check`` reject the same identities as startup."""
    files, weak = write_identity(tmp_path, AUTHORITY, "node0"), ec.generate_private_key(ec.SECP192R1())
    files.private_key.write_bytes(key_pem(weak))
    files.certificate.write_bytes(certificate_pem(AUTHORITY.issue("node0", weak.public_key())))
    with pytest.raises(OperatorError, match=r"node\.pem: TLS .*EE_KEY_TOO"):
        NodeIdentity.load(files, "node0")


def test_load_rejects_certificate_of_other_node(tmp_path: Path) -> None:
    files = write_identity(tmp_path, AUTHORITY, "node1")
    with pytest.raises(OperatorError, match=r"certificate of node1, .* is node0"):
        NodeIdentity.load(files, "node0")


@pytest.mark.parametrize(
    ("days", "reason"), [(-900, "expired on"), (30, "valid only from")], ids=["expired", "not yet valid"]
)
def test_load_rejects_certificate_outside_validity_period(tmp_path: Path, days: int, reason: str) -> None:
    files = write_identity(tmp_path, AUTHORITY, "node0", now=datetime.now(UTC) + timedelta(days=days))
    with pytest.raises(OperatorError, match=reason):
        NodeIdentity.load(files, "node0")


def test_node_certificate_cannot_act_as_ca(tmp_path: Path) -> None:
    node_key = generate_key()
    node = Authority(node_key, AUTHORITY.issue("node0", node_key.public_key()))
    forged = node.issue("node1", generate_key().public_key())
    assert not is_issued_by(forged, AUTHORITY.certificate)
    assert not is_issued_by(AUTHORITY.certificate, AUTHORITY.certificate)


def test_certificate_from_csr_has_requested_name_and_key_and_given_host() -> None:
    key = generate_key()
    certificate = AUTHORITY.issue_from_csr(csr_pem("node7", key), host="10.0.0.7")
    assert get_node_name(certificate) == "node7"
    assert certificate.public_key() == key.public_key()
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [str(address) for address in names.get_values_for_type(x509.IPAddress)] == ["10.0.0.7"]
    assert is_issued_by(certificate, AUTHORITY.certificate)


def test_ca_rejects_invalid_csr() -> None:
    def request(names: list[str], key: ec.EllipticCurvePrivateKey) -> bytes:
        builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
        extension = x509.SubjectAlternativeName([x509.DNSName(name) for name in names])
        return builder.add_extension(extension, critical=False).sign(key, SHA256()).public_bytes(Encoding.PEM)

    good = generate_key()
    for content, reason in [
        (b"rubbish", "is not a certificate signing request"),
        (request(["node0", "node1"], good), "one node name"),
        (request(["node0"], ec.generate_private_key(ec.SECP384R1())), "P-256"),
        (request(["*.example"], good), "DNS name"),
    ]:
        with pytest.raises(OperatorError, match=reason):
            AUTHORITY.issue_from_csr(content)


@pytest.mark.parametrize("name", ["10.0.0.1", "a..b", "-a", "a-", "*", "A", "", "a" * 64, "node_0"])
def test_ca_rejects_node_name_unusable_in_tls(name: str) -> None:
    with pytest.raises(OperatorError, match="node name"):
        AUTHORITY.issue(name, generate_key().public_key())


def test_ca_round_trips_through_pem_and_rejects_invalid_pair() -> None:
    pair = key_pem(AUTHORITY.key), certificate_pem(AUTHORITY.certificate)
    assert Authority.parse(*pair).certificate == AUTHORITY.certificate
    with pytest.raises(OperatorError, match="does not match"):
        Authority.parse(pair[0], certificate_pem(OTHER_AUTHORITY.certificate))
    with pytest.raises(OperatorError, match="not valid PEM"):
        Authority.parse(b"", pair[1])


def test_read_secret_rejects_world_readable_file(tmp_path: Path) -> None:
    secret = tmp_path / "consensus.secret"
    secret.write_bytes(b"x")
    secret.chmod(0o604)
    with pytest.raises(OperatorError, match="chmod 600"):
        read_secret(secret)
    secret.chmod(0o400)
    assert read_secret(secret) == b"x"
