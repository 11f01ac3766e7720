"""A trust anchor certifies and revokes one member only. The handshakes are real, and run in memory."""

import ssl
from dataclasses import dataclass, replace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec import structs

from appliance.cluster.pki.anchors import build_anchor, encode_consensus_key, find_anchor_error, find_chain
from appliance.cluster.pki.authority import Authority, generate_key, key_pem
from appliance.cluster.pki.identity import NodeIdentity
from appliance.cluster.pki.request_signing import has_current_certificate, sign_request, verify_request
from appliance.cluster.pki.tls import shake_hands
from appliance.cluster.pki.trust_store import TrustStore, revoke
from appliance.cluster.raft.membership import Membership
from appliance.common.errors import OperatorError, RemoteError
from appliance.federation.validation.membership import find_renewed_anchor
from appliance.protocol.members import Anchor, MemberRecord
from appliance.protocol.operator_requests import RemoveMember, SiteRequest, UpdateMember
from appliance.protocol.settings import Identity
from appliance.system.files import write_atomically
from tests.corporate_ca import CorporateCA, pem

SUBJECT = "CN=fl01.bank.example,OU=Research,O=Example Bank"
P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
CONSENSUS_KEY = encode_consensus_key(generate_key())


def der(certificate):
    return certificate.public_bytes(Encoding.DER)


@dataclass
class Site:
    identity: NodeIdentity
    certificate: x509.Certificate


class Sites:
    """The members ``bank``, with a corporate chain, and ``clinic`` and ``lab``, with their own roots."""

    def __init__(self, directories):
        self._directories = directories
        self.corporate = CorporateCA.create()
        self.authorities = {name: Authority.create(name, is_anchor=True) for name in ("clinic", "lab")}
        self.bank = self.server(SUBJECT)
        self.clinic, self.lab = (self.node(name, name) for name in self.authorities)
        anchors = {each.identity.node: each.identity.anchor for each in (self.bank, self.clinic, self.lab)}
        self.trust = TrustStore((), (), anchors)

    def load(self, name, key, certificate, chain):
        directory = self._directories.mktemp(name)
        files = Identity(directory / "ca.pem", directory / "node.pem", directory / "node.key")
        files.ca.write_bytes(pem(*chain))
        files.certificate.write_bytes(pem(certificate))
        write_atomically(files.private_key, key_pem(key), 0o600)
        return Site(NodeIdentity.load(files, name, is_anchored=True), certificate)

    def server(self, subject, ca=None, **options):
        key, ca = generate_key(), ca or self.corporate
        return self.load("bank", key, ca.issue(key.public_key(), subject, **options), ca.chain)

    def node(self, name, issuer):
        key, authority = generate_key(), self.authorities[issuer]
        return self.load(name, key, authority.issue(name, key.public_key()), [authority.certificate])

    def connects(self, client, server, trust=None):
        for site in (client, server):
            site.identity.peer_trust = trust or self.trust
        try:
            shake_hands(client.identity.client_context(server.identity.node), server.identity.server_context())
        except ssl.SSLError:
            return False
        return True

    def connections(self, site, trust=None):
        """Return whether ``lab`` accepts a site as a client, and as a server."""
        return self.connects(site, self.lab, trust), self.connects(self.lab, site, trust)


ACCEPTED, REJECTED = (True, True), (False, False)


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    return Sites(tmp_path_factory)


def records(**anchors):
    return {name: MemberRecord("host 1 2", anchor, CONSENSUS_KEY) for name, anchor in anchors.items()}


@pytest.mark.slow
def test_corporate_chain_and_own_root_connect_in_both_directions(sites):
    assert len(sites.bank.identity.anchor.intermediates) == 2
    assert sites.connections(sites.bank) == sites.connections(sites.clinic) == ACCEPTED
    assert [sites.trust.authenticate(der(each.certificate)) for each in (sites.bank, sites.lab)] == ["bank", "lab"]
    assert not find_anchor_error(records(**sites.trust.anchors))


def test_renewed_certificate_needs_no_change_of_anchor(sites):
    assert sites.connections(sites.server(SUBJECT)) == sites.connections(sites.node("clinic", "clinic")) == ACCEPTED


@pytest.mark.parametrize("subject", ["CN=mail.bank.example,O=Example Bank", "CN=bank", f"OU=x,{SUBJECT}"])
def test_other_server_of_the_company_is_rejected(sites, subject):
    assert sites.connections(sites.server(subject, names=["bank"])) == REJECTED


@pytest.mark.slow
def test_new_intermediate_of_the_root_certifies_the_pinned_subject_only(sites):
    successor = sites.corporate.root.create_intermediate("CN=Successor CA")
    assert sites.connections(sites.server(SUBJECT, successor)) == ACCEPTED
    for subject in ("CN=mail.bank.example", sites.clinic.certificate.subject.rfc4514_string()):
        assert sites.connections(sites.server(subject, successor)) == REJECTED
    assert sites.connections(sites.server(SUBJECT, CorporateCA.create())) == REJECTED


def test_revoked_new_intermediate_certifies_neither_connection_nor_request(sites):
    successor = sites.corporate.root.create_intermediate("CN=Successor CA")
    site = sites.server(SUBJECT, successor)
    trust = sites.trust.with_crl(pem(successor.root.crl([successor.certificate.serial_number])))
    assert sites.connections(site, trust) == REJECTED
    change = UpdateMember(MemberRecord("host 1 2", site.identity.anchor, CONSENSUS_KEY))
    signed = sign_request(SiteRequest(bytes(16), "bank", 1, change), site.identity, "demo")
    assert [has_current_certificate(signed, each, successor.now) for each in (sites.trust, trust)] == [True, False]


def test_only_an_update_of_the_intermediates_is_certified_by_them(sites):
    record = records(bank=sites.bank.identity.anchor)["bank"]
    membership = Membership({"bank": record}, {}, True)
    renewed = sites.server(SUBJECT, sites.corporate.root.create_intermediate("CN=Successor CA")).identity.anchor

    def find(**changes):
        change = UpdateMember(structs.replace(record, **{"anchor": renewed} | changes))
        return find_renewed_anchor(SiteRequest(bytes(16), "bank", 1, change), membership)

    assert find() == renewed
    assert find(consensus_key=encode_consensus_key(generate_key())) is None
    assert find(address="other 1 2") is None
    assert find(anchor=sites.lab.identity.anchor) is None
    assert find(anchor=structs.replace(renewed, subject="CN=other")) is None


def test_member_cannot_certify_name_or_subject_of_another(sites):
    subject = sites.clinic.certificate.subject.rfc4514_string()
    key = generate_key()
    certificate = sites.corporate.issue(key.public_key(), subject, names=["clinic"])
    for impostor in (sites.node("clinic", "lab"), sites.load("clinic", key, certificate, sites.corporate.chain)):
        assert sites.connections(impostor) == REJECTED
        signed = sign_request(SiteRequest(bytes(16), "clinic", 1, RemoveMember("clinic")), impostor.identity, "demo")
        with pytest.raises(RemoteError):
            verify_request(signed, sites.trust.anchors["clinic"], "demo")


def test_member_that_pins_subject_of_another_keeps_its_own_name(sites):
    impostor = sites.node("clinic", "lab")
    trust = replace(sites.trust, anchors={"a": impostor.identity.anchor, "clinic": sites.clinic.identity.anchor})
    assert [trust.identify(each.certificate) for each in (impostor, sites.clinic)] == ["a", "clinic"]


def test_client_rejects_member_other_than_the_one_it_dialled(sites):
    for site in (sites.lab, sites.clinic):
        site.identity.peer_trust = sites.trust
    with pytest.raises(ssl.SSLError):
        shake_hands(sites.lab.identity.client_context("bank"), sites.clinic.identity.server_context())


def test_client_rejects_other_member_of_shared_ca(tmp_path):
    shared, identities = Authority.create("demo"), {}
    for name in "ab":
        key, files = generate_key(), Identity(*(tmp_path / f"{name}.{kind}" for kind in ("ca", "pem", "key")))
        files.ca.write_bytes(TrustStore.from_authority(shared).pem)
        files.certificate.write_bytes(pem(shared.issue(name, key.public_key())))
        write_atomically(files.private_key, key_pem(key), 0o600)
        identities[name] = NodeIdentity.load(files, name)
    shake_hands(identities["a"].client_context("b"), identities["b"].server_context())
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(identities["a"].client_context("c"), identities["b"].server_context())


def test_ca_certificate_with_pinned_subject_is_not_a_node(sites):
    below = sites.corporate.create_intermediate(SUBJECT)
    assert not find_chain(sites.bank.identity.anchor, below.certificate)


def test_shared_ca_certifies_only_members_that_still_accept_it(sites):
    shared = Authority.create("demo")
    trust = replace(TrustStore.from_authority(shared), anchors=sites.trust.anchors, shared_names=frozenset({"lab"}))
    names = ("lab", "clinic", "stranger")
    assert [trust.identify(shared.issue(name, generate_key().public_key())) for name in names] == ["lab", None, None]


@pytest.mark.parametrize("usage", [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
def test_certificate_for_one_direction_only_is_refused_at_load(sites, usage):
    with pytest.raises(OperatorError, match="client authentication"):
        sites.server(SUBJECT, usages=[usage])


def test_certificate_without_extended_key_usage_is_accepted(sites):
    assert sites.connections(sites.server(SUBJECT, usages=())) == ACCEPTED


def test_chain_is_built_in_any_order_and_must_be_complete(sites):
    chain, certificate = sites.corporate.chain, sites.bank.certificate
    assert build_anchor(certificate, [sites.authorities["lab"].certificate, *chain[::-1]]) == sites.bank.identity.anchor
    for missing in chain:
        with pytest.raises(OperatorError, match="is missing"):
            build_anchor(certificate, [ca for ca in chain if ca != missing])


def test_crl_revokes_only_certificates_of_its_issuer(sites):
    serials = [site.certificate.serial_number for site in (sites.bank, sites.clinic)]
    by_bank = sites.trust.with_crl(pem(sites.corporate.crl(serials)))
    by_clinic = sites.trust.with_crl(revoke(sites.authorities["clinic"], serials).der)
    assert (sites.connections(sites.bank, by_bank), sites.connections(sites.clinic, by_bank)) == (REJECTED, ACCEPTED)
    assert sites.connections(sites.bank, by_clinic) == ACCEPTED
    assert sites.connections(sites.clinic, by_clinic) == REJECTED


@pytest.mark.parametrize("level", [0, 1])
def test_revoked_intermediate_revokes_node(sites, level):
    ca = (sites.corporate, sites.corporate.parent)[level]
    trust = sites.trust.with_crl(pem(ca.parent.crl([ca.certificate.serial_number])))
    assert sites.connections(sites.bank, trust) == REJECTED


def test_expired_crl_stays_in_effect_and_locks_nobody_out(sites):
    stolen = sites.server(SUBJECT)
    trust = sites.trust.with_crl(pem(sites.corporate.crl([stolen.certificate.serial_number], days=-1)))
    assert (sites.connections(stolen, trust), sites.connections(sites.bank, trust)) == (REJECTED, ACCEPTED)


def test_older_crl_does_not_undo_revocation(sites):
    trust = sites.trust.with_crl(pem(sites.corporate.crl([sites.bank.certificate.serial_number], number=5)))
    assert trust.with_crl(pem(sites.corporate.crl(number=4))).is_revoked(sites.bank.certificate)


def test_delta_crl_and_crl_of_foreign_ca_are_refused(sites):
    with pytest.raises(RemoteError, match="delta"):
        sites.trust.with_crl(pem(sites.corporate.crl(number=2, delta_of=1)))
    with pytest.raises(RemoteError):
        sites.trust.with_crl(revoke(Authority.create("clinic", is_anchor=True), [1]).der)


def reencoded(certificate):
    """Return the certificate with the ECDSA signature (r, -s), which is valid too."""
    r, s = decode_dss_signature(certificate.signature)
    old, new = certificate.signature, encode_dss_signature(r, P256_ORDER - s)
    body = der(certificate)[4 : -len(old) - 3] + bytes([3, len(new) + 1, 0]) + new
    return x509.load_der_x509_certificate(b"\x30\x82" + len(body).to_bytes(2) + body)


def test_reencoded_certificate_is_same_member_and_stays_revoked(sites):
    twin = reencoded(sites.clinic.certificate)
    assert der(twin) != der(sites.clinic.certificate)
    assert sites.trust.authenticate(der(twin)) == "clinic"
    trust = sites.trust.with_crl(revoke(sites.authorities["clinic"], [twin.serial_number]).der)
    with pytest.raises(RemoteError, match="revoked"):
        trust.authenticate(der(twin))


def test_reencoded_root_cannot_anchor_second_member(sites):
    copy = Anchor("CN=other", der(reencoded(sites.authorities["clinic"].certificate)))
    assert "both have a CA named" in find_anchor_error(records(**sites.trust.anchors, other=copy))


@pytest.mark.parametrize("name", ["Example Bank Root CA", "EXAMPLE  bank root ca", "Example Bank Issuing CA 2"])
def test_ca_with_name_of_another_members_ca_is_refused(sites, name):
    other = CorporateCA.create("Other", 0).create_intermediate(f"CN={name},O=Example Bank,C=DE")
    anchor = Anchor("CN=other", der(other.root.certificate), (der(other.certificate),))
    assert not find_anchor_error(records(other=anchor))
    assert "both have a CA named" in find_anchor_error(records(**sites.trust.anchors, other=anchor))


def test_malformed_anchors_and_keys_are_refused(sites):
    good = sites.bank.identity.anchor
    foreign = der(sites.authorities["lab"].certificate)
    for anchor in (
        None,
        Anchor(SUBJECT, b""),
        Anchor(SUBJECT, good.root[:-1]),
        Anchor(SUBJECT, good.intermediates[0]),
        Anchor(SUBJECT, good.root, good.intermediates[::-1]),
        Anchor(SUBJECT, good.root, (*good.intermediates, foreign)),
        Anchor(SUBJECT, good.root, (*good.intermediates, der(sites.bank.certificate))),
    ):
        assert "trust anchor of bank" in find_anchor_error(records(bank=anchor))
    for key in (b"", b"\x00", b"\x02" + b"\xff" * 32):
        assert "consensus key of bank" in find_anchor_error({"bank": MemberRecord("host 1 2", good, key)})
