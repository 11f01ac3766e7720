"""A leader statement is accepted only if the member it names has validly signed it for this cluster."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from appliance.cluster.pki.authority import Authority
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.leader_statements import StatementVerifier
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import RemoteError
from appliance.protocol.messages import ModelProposal, SignedStatement, encode
from tests.unit.cluster.pki.identities import write_identity

AUTHORITY = Authority.create("test")
STATEMENT = ModelProposal("test", "node0", 3, 7, 5, "sha256:" + "0" * 64)


@pytest.fixture(scope="module")
def node0(tmp_path_factory: pytest.TempPathFactory) -> NodeIdentity:
    return NodeIdentity.load(write_identity(tmp_path_factory.mktemp("pki"), AUTHORITY, "node0"), "node0")


def _signed(identity: NodeIdentity, statement: ModelProposal = STATEMENT) -> SignedStatement:
    payload = encode(statement)
    return SignedStatement(payload=payload, certificate=identity.certificate_der, signature=identity.sign(payload))


def _verifier(days: int = 0) -> StatementVerifier:
    now = datetime.now(UTC) + timedelta(days=days)
    return StatementVerifier(TrustStore.from_authority(AUTHORITY), "test", ["node0", "node1"], clock=lambda: now)


def test_accepts_statement_signed_by_member(node0: NodeIdentity) -> None:
    verifier = _verifier()
    for _ in range(2):
        assert verifier.verify(_signed(node0)) == ("node0", STATEMENT)


def test_rejects_statement_for_other_leader_or_cluster(node0: NodeIdentity) -> None:
    for change, reason in [({"leader": "node1"}, "another leader"), ({"cluster": "x"}, "another cluster")]:
        with pytest.raises(RemoteError, match=reason):
            _verifier().verify(_signed(node0, msgspec.structs.replace(STATEMENT, **change)))


def test_rejects_signer_from_foreign_ca_or_non_member(tmp_path: Path) -> None:
    for authority, name in [(Authority.create("test"), "node0"), (AUTHORITY, "guest")]:
        identity = NodeIdentity.load(write_identity(tmp_path, authority, name), name)
        with pytest.raises(RemoteError, match="not issued"):
            _verifier().verify(_signed(identity, msgspec.structs.replace(STATEMENT, leader=name)))


@pytest.mark.parametrize("days", [-1, 900], ids=["not yet valid", "expired"])
def test_rejects_cached_certificate_outside_validity_period(node0: NodeIdentity, days: int) -> None:
    times = [datetime.now(UTC), datetime.now(UTC) + timedelta(days=days)]
    verifier = StatementVerifier(TrustStore.from_authority(AUTHORITY), "test", ["node0"], clock=lambda: times.pop(0))
    verifier.verify(_signed(node0))
    with pytest.raises(RemoteError, match="expired"):
        verifier.verify(_signed(node0))


def test_rejects_signature_over_other_payload(node0: NodeIdentity) -> None:
    signed = msgspec.structs.replace(_signed(node0), signature=node0.sign(b""))
    with pytest.raises(RemoteError, match="signature"):
        _verifier().verify(signed)


@given(field=st.sampled_from(["payload", "signature"]), offset=st.integers(0, 4095), mask=st.integers(1, 255))
def test_rejects_any_modified_byte_in_payload_or_signature(
    node0: NodeIdentity, field: str, offset: int, mask: int
) -> None:
    signed = _signed(node0)
    content = bytearray(getattr(signed, field))
    content[offset % len(content)] ^= mask
    with pytest.raises(RemoteError):
        _verifier().verify(msgspec.structs.replace(signed, **{field: bytes(content)}))


# A mutation can make the serial number negative. cryptography warns about that, and a future release will reject it.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::cryptography.utils.CryptographyDeprecationWarning")
@settings(max_examples=1500)
@given(offset=st.integers(0, 4095), mask=st.integers(1, 255))
def test_modified_certificate_raises_only_remote_error(node0: NodeIdentity, offset: int, mask: int) -> None:
    """A mutation may pass: the CA's signature does not cover the unused-bits count of its own BIT STRING."""
    content = bytearray(node0.certificate_der)
    content[offset % len(content)] ^= mask
    try:
        verified = _verifier().verify(msgspec.structs.replace(_signed(node0), certificate=bytes(content)))
    except RemoteError:
        return
    assert verified == ("node0", STATEMENT)


@pytest.mark.filterwarnings("ignore::cryptography.utils.CryptographyDeprecationWarning")
@given(content=st.binary(max_size=500))
def test_random_bytes_raise_only_remote_error(content: bytes) -> None:
    with pytest.raises(RemoteError):
        _verifier().verify(SignedStatement(payload=content, certificate=content, signature=content))
