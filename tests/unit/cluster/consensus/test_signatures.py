"""Consensus signatures with real certificates: verification, renewal, and the certificate store."""

import errno
import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from appliance.cluster.pki.authority import Authority
from appliance.cluster.pki.consensus_signer import _MAX_CERTIFICATES_PER_NODE, ConsensusSigner
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.trust_store import TrustStore, revoke
from appliance.common.errors import RemoteError, StateError
from appliance.common.ids import NodeName
from tests.unit.cluster.consensus.loopback import Node, free_cluster, until
from tests.unit.cluster.pki.identities import write_identity

LONG_AGO = datetime.now(UTC) - timedelta(days=900)
"""A certificate issued on this date has expired."""
AUTHORITY = Authority.create("c", now=LONG_AGO)
CONTENT = b"a vote"


class Site:
    """A node with a renewable certificate."""

    def __init__(self, directory: Path, name: NodeName, cluster: str = "c", authority: Authority = AUTHORITY) -> None:
        self._folder = directory
        self._name = name
        self._authority = authority
        self.trust = TrustStore.from_authority(authority)
        self.file = directory / f"{name}.certificates"
        self.renew()
        self.start(cluster)

    def renew(self, now: datetime | None = None) -> None:
        """Issue a new key and certificate."""
        files = write_identity(self._folder, self._authority, self._name, now=now)
        self.identity = NodeIdentity.load(files, self._name, now=now)

    def start(self, cluster: str = "c") -> None:
        """Create the signer, which loads the certificate store."""
        self.signer = ConsensusSigner(lambda: self.identity, lambda: self.trust, cluster, self.file)

    def send_certificates(self, other: "Site") -> None:
        """Give another node all certificates that this node knows."""
        for each in self.signer.certificates:
            other.signer.add_certificate(each)


@pytest.fixture
def a(tmp_path: Path) -> Site:
    return Site(tmp_path, "a")


@pytest.fixture
def b(tmp_path: Path) -> Site:
    return Site(tmp_path, "b")


def test_signature_verifies_once_its_certificate_is_known(a: Site, b: Site) -> None:
    signature = a.signer.sign(CONTENT)
    assert a.signer.verify("a", CONTENT, signature)
    assert not b.signer.verify("a", CONTENT, signature)
    a.send_certificates(b)
    assert b.signer.verify("a", CONTENT, signature)
    assert not b.signer.verify("b", CONTENT, signature), "the signature is another node's"
    assert not b.signer.verify("a", b"another vote", signature)
    assert not b.signer.verify("a", CONTENT, b"")


def test_signature_is_bound_to_cluster_and_to_consensus_domain(tmp_path: Path, a: Site) -> None:
    elsewhere = Site(tmp_path, "b", cluster="d")
    a.send_certificates(elsewhere)
    assert not elsewhere.signer.verify("a", CONTENT, a.signer.sign(CONTENT))
    assert not a.signer.verify("a", CONTENT, a.identity.sign(CONTENT)), "signed outside the consensus domain"


def test_certificate_from_another_ca_is_rejected(tmp_path: Path, b: Site) -> None:
    foreign = Site(tmp_path, "a", authority=Authority.create("c"))
    with pytest.raises(RemoteError, match="CA did not issue"):
        foreign.send_certificates(b)
    assert not b.signer.verify("a", CONTENT, foreign.signer.sign(CONTENT))
    with pytest.raises(RemoteError, match="malformed certificate"):
        b.signer.add_certificate(b"\x30nonsense")
    b.start()
    assert b.signer.certificates == [b.identity.certificate_der]


def test_old_signatures_still_verify_after_certificate_renewal(a: Site, b: Site) -> None:
    before = a.signer.sign(CONTENT)
    a.send_certificates(b)
    a.renew()
    after = a.signer.sign(CONTENT)
    assert not b.signer.verify("a", CONTENT, after)
    a.send_certificates(b)
    for each in (a, b):
        assert all(each.signer.verify("a", CONTENT, signature) for signature in (before, after))


def test_only_newest_certificates_of_each_node_are_kept(a: Site, b: Site) -> None:
    signatures = []
    for day in range(_MAX_CERTIFICATES_PER_NODE + 2):
        a.renew(datetime.now(UTC) - timedelta(days=30 - day))
        signatures.append(a.signer.sign(CONTENT))
        a.send_certificates(b)
    verified = [b.signer.verify("a", CONTENT, each) for each in signatures]
    assert verified == [False] * 2 + [True] * _MAX_CERTIFICATES_PER_NODE


def test_signature_verification_ignores_expiry_and_revocation(a: Site, b: Site) -> None:
    a.renew(LONG_AGO)
    b.trust = TrustStore(b.trust.authorities, (revoke(AUTHORITY, [a.identity.serial]),))
    a.send_certificates(b)
    assert b.signer.verify("a", CONTENT, a.signer.sign(CONTENT))


def test_known_certificates_survive_restart(a: Site, b: Site) -> None:
    a.send_certificates(b)
    known = b.signer.certificates
    b.start()
    assert b.signer.certificates == known
    assert b.signer.verify("a", CONTENT, a.signer.sign(CONTENT))
    # The node can pass on the certificates that it has stored.
    a.file.unlink()
    a.start()
    b.send_certificates(a)
    assert a.signer.verify("b", CONTENT, b.signer.sign(CONTENT))


def test_corrupt_or_unreadable_certificate_store_raises_state_error(a: Site, b: Site) -> None:
    a.send_certificates(b)
    intact = b.file.read_bytes()
    for corrupt in (intact[:300], intact[:100] + b"\0" + intact[101:]):
        b.file.write_bytes(corrupt)
        with pytest.raises(StateError) as raised:
            b.start()
        assert str(raised.value).startswith(f"{b.file} is corrupt; remove it")
    b.file.unlink()
    b.file.mkdir()
    with pytest.raises(StateError, match=r"b.certificates .*Is a directory"):
        b.start()


async def test_nodes_commit_after_exchanging_certificates(tmp_path: Path) -> None:
    cluster = free_cluster(2)
    sites = [Site(tmp_path, name) for name in cluster.members]
    nodes = [
        Node(cluster, name, tmp_path, signer=site.signer) for name, site in zip(cluster.members, sites, strict=True)
    ]
    for node in nodes:
        await node.start()
    try:
        await until(lambda: all(node.members for node in nodes))
        for node in nodes:
            node.driver.announce_certificate()
        await until(lambda: any(node.is_established_leader for node in nodes))
        for site in sites:
            site.renew()
        for node in nodes:
            node.driver.announce_certificate()
        leader = next(node for node in nodes if node.is_established_leader)
        await leader.driver.propose(b"x")
        await until(lambda: all(node.data == [b"x"] for node in nodes))
    finally:
        for node in nodes:
            await node.stop()


async def test_transport_survives_full_disk_while_storing_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = free_cluster(2)
    own, other = (Site(tmp_path, name) for name in cluster.members)
    node = Node(cluster, "node0", tmp_path, signer=own.signer)
    await node.start()
    try:
        assert own.signer.certificates == [own.identity.certificate_der]

        def fail(*_: object) -> None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        with monkeypatch.context() as full:
            full.setattr(os, "replace", fail)
            node.transport._on_message("node1", other.identity.certificate_der)
    finally:
        await node.stop()
