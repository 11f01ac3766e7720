"""Creating, parsing and rejecting CRLs, and their effect on TLS and on signed statements."""

import contextlib
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from hypothesis import given
from hypothesis import strategies as st

from appliance.cluster.pki.authority import Authority, certificate_pem, generate_key, key_pem
from appliance.cluster.pki.ca_store import CaStore
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.leader_statements import StatementVerifier
from appliance.cluster.pki.trust_store import TrustStore, parse_crl, revoke
from appliance.common.errors import OperatorError, RemoteError
from appliance.protocol.messages import LeaderKeyAnnouncement, SignedStatement, encode
from tests.unit.cluster.pki.identities import write_identity

AUTHORITY, OTHER_AUTHORITY = Authority.create("c"), Authority.create("c")
CRL = revoke(AUTHORITY, [7, 2**150])


def test_crl_round_trips_through_der_and_pem() -> None:
    for content in (CRL.der, CRL.pem):
        assert parse_crl(content, AUTHORITY.certificate) == CRL
    assert (CRL.number, set(CRL.serials)) == (1, {7, 2**150})


def test_new_crl_keeps_previous_serials_and_increments_number() -> None:
    later = revoke(AUTHORITY, [9], CRL)
    assert (later.number, set(later.serials)) == (2, {7, 9, 2**150})


def test_rejects_crl_from_other_ca() -> None:
    with pytest.raises(RemoteError, match="not signed"):
        parse_crl(CRL.der, OTHER_AUTHORITY.certificate)


@given(st.integers(0, len(CRL.der) - 1), st.integers(1, 255))
def test_rejects_crl_with_any_modified_byte(place: int, change: int) -> None:
    corrupt = bytearray(CRL.der)
    corrupt[place] ^= change
    with pytest.raises(RemoteError):
        parse_crl(bytes(corrupt), AUTHORITY.certificate)


@given(st.binary(max_size=300))
def test_random_bytes_raise_only_remote_error(content: bytes) -> None:
    for each in (content, b"-----BEGIN X509 CRL-----\n" + content, CRL.der[:40] + content):
        with pytest.raises(RemoteError):
            parse_crl(each, AUTHORITY.certificate)


def test_crl_is_valid_until_ca_expires() -> None:
    """An expired CRL would either readmit every revoked node or lock out all nodes."""

    crl = x509.load_der_x509_crl(CRL.der)
    assert crl.next_update_utc == AUTHORITY.certificate.not_valid_after_utc
    assert crl.last_update_utc < datetime.now(UTC) - timedelta(minutes=59)


def _handshake(server: NodeIdentity, client: NodeIdentity, name: str) -> None:
    """Run a TLS handshake in memory. Raises ssl.SSLError if either side rejects the other."""
    a, b = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        server.server_context().wrap_bio(a, b, server_side=True),
        client.client_context().wrap_bio(b, a, server_hostname=name),
    ]
    for _ in range(10):
        for side in sides:
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue


def test_tls_rejects_only_revoked_certificate_as_client_or_server(tmp_path: Path) -> None:
    good = NodeIdentity.load(write_identity(tmp_path, AUTHORITY, "node0"), "node0")
    bad = NodeIdentity.load(write_identity(tmp_path, AUTHORITY, "node1"), "node1")
    third = NodeIdentity.load(write_identity(tmp_path, AUTHORITY, "node2"), "node2")
    _handshake(good, bad, "node0")
    good.use_trust_store(
        good.trust.with_crl(revoke(AUTHORITY, [bad.serial], good.trust.crls[0]).der), tmp_path / "trust.pem"
    )
    for server, client in ((good, bad), (bad, good)):
        with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
            _handshake(server, client, server.node)
    _handshake(good, third, "node0")
    _handshake(third, good, "node2")


def test_revoked_client_is_told_why_it_is_rejected(tmp_path: Path) -> None:
    good = NodeIdentity.load(write_identity(tmp_path, AUTHORITY, "node0"), "node0")
    bad = NodeIdentity.load(write_identity(tmp_path, AUTHORITY, "node1"), "node1")
    crl = revoke(AUTHORITY, [bad.serial], good.trust.crls[0])
    good.use_trust_store(good.trust.with_crl(crl.der), tmp_path / "trust.pem")

    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server = good.server_context().wrap_bio(to_server, to_client, server_side=True)
    client = bad.client_context().wrap_bio(to_client, to_server, server_hostname="node0")
    for side in (client, server, client):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()

    with pytest.raises(ssl.SSLCertVerificationError):
        server.do_handshake()
    with pytest.raises(ssl.SSLError, match="CERTIFICATE_REVOKED"):
        client.read()


def test_both_cas_are_trusted_and_can_revoke_during_rotation(tmp_path: Path) -> None:
    both = TrustStore.from_authority(AUTHORITY).pem + TrustStore.from_authority(OTHER_AUTHORITY).pem
    nodes = []
    for name, authority in (("node0", AUTHORITY), ("node1", OTHER_AUTHORITY)):
        files = write_identity(tmp_path, authority, name)
        files.ca.write_bytes(both)
        nodes.append(NodeIdentity.load(files, name))
    old, new = nodes
    _handshake(old, new, "node0")
    _handshake(new, old, "node1")
    for node, peer, authority in ((old, new, OTHER_AUTHORITY), (new, old, AUTHORITY)):
        before = node.trust.crls[node.trust.authorities.index(authority.certificate)]
        node.use_trust_store(
            node.trust.with_crl(revoke(authority, [peer.serial], before).pem), tmp_path / f"{node.node}.pem"
        )
        with pytest.raises(ssl.SSLCertVerificationError, match="revoked"):
            _handshake(node, peer, node.node)


def test_trust_store_rejects_ca_without_crl(tmp_path: Path) -> None:
    """Without the CRL, TLS cannot check whether that CA has revoked a certificate."""
    (tmp_path / "ca.pem").write_bytes(
        TrustStore.from_authority(AUTHORITY).pem + certificate_pem(OTHER_AUTHORITY.certificate)
    )
    with pytest.raises(
        OperatorError,
        match=r"ca\.pem: .*revocation list .*missing.*ca\.pem",
    ):
        TrustStore.read(tmp_path / "ca.pem")


def test_rejects_statement_signed_by_revoked_node(tmp_path: Path) -> None:
    identity = NodeIdentity.load(write_identity(tmp_path, AUTHORITY, "node1"), "node1")
    payload = encode(LeaderKeyAnnouncement("c", "node1", 3, bytes(32), bytes(256)))
    signed = SignedStatement(payload, identity.certificate_der, identity.sign(payload))
    verifier = StatementVerifier(identity.trust, "c", {"node1"})
    assert verifier.verify(signed)[0] == "node1"
    verifier.set_trust(identity.trust.with_crl(revoke(AUTHORITY, [identity.serial], identity.trust.crls[0]).der))
    with pytest.raises(RemoteError, match="is revoked"):
        verifier.verify(signed)


def test_ca_store_revokes_by_node_name_or_certificate_file(tmp_path: Path) -> None:
    store = _open_ca_store(tmp_path)
    first, second, other = (
        store.authority.issue(name, generate_key().public_key()) for name in ("node1", "node1", "node2")
    )
    for certificate in (first, second, other):
        store.record(certificate)
    assert not store.crl.serials
    assert {each.serial_number for each in store.revoke("node1")} == {first.serial_number, second.serial_number}
    assert store.revoke("node1") == []
    file = next((tmp_path / "issued").glob("node2-*.pem"))
    assert [each.serial_number for each in store.revoke(str(file))] == [other.serial_number]
    assert store.crl.number == 3
    assert len(store.crl.serials) == 3


def test_ca_store_cannot_revoke_certificate_it_did_not_issue(tmp_path: Path) -> None:
    store = _open_ca_store(tmp_path)
    with pytest.raises(OperatorError, match=r"node9: .*issued no certificate"):
        store.revoke("node9")
    foreign = write_identity(tmp_path, Authority.create("another"), "node1")
    with pytest.raises(OperatorError, match="not issued"):
        store.revoke(str(foreign.certificate))


def _open_ca_store(directory: Path) -> CaStore:

    (directory / "ca.pem").write_bytes(TrustStore.from_authority(AUTHORITY).pem)
    (directory / "ca.key").touch(0o600)
    (directory / "ca.key").write_bytes(key_pem(AUTHORITY.key))
    return CaStore.open(directory)
