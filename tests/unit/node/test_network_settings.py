"""The section ``[network]``: the proxy and its credentials, the listen address, and the expiry of CRLs."""

import os
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from appliance.cluster.mesh.proxy_settings import load_proxy
from appliance.cluster.pki.anchors import build_anchor
from appliance.cluster.pki.authority import Authority, generate_key
from appliance.cluster.pki.trust_store import TrustStore
from appliance.common.errors import OperatorError
from appliance.node import process
from appliance.node.membership.crl_expiry import find_crl_expiry
from appliance.protocol.settings import Network

VARIABLES = {"HTTPS_PROXY": "http://corp%5Cme:p%40ss:word@Proxy.example:3128/", "NO_PROXY": "a.example, 10.0.0.0/8"}


def test_environment_is_used_only_on_request():
    assert load_proxy(Network(), VARIABLES) is None
    assert load_proxy(Network("environment"), {"HTTPS_PROXY": ""}) is None
    proxy = load_proxy(Network("environment"), VARIABLES)
    assert (proxy.address, proxy.credentials) == ("proxy.example:3128", b"corp\\me:p@ss:word")
    assert proxy.exceptions == ("a.example", "10.0.0.0/8")
    assert load_proxy(Network("[::1]:8080"), VARIABLES).exceptions == ()


@pytest.mark.parametrize(
    "url",
    ["", "socks5://u:hidden@h:1", "https://u:hidden@h", "http://u:hidden/x@h:1", "http://u:1#hidden@h", "u:hidden@h:0"],
)
def test_invalid_url_is_rejected_without_quoting_it(url):
    with pytest.raises(OperatorError, match=r"^network.proxy: ") as raised:
        load_proxy(Network(url), {})
    assert "hidden" not in str(raised.value)


def test_credentials_file_wins_and_must_be_private(tmp_path):
    file = tmp_path / "proxy"
    network = Network("environment", file)
    with pytest.raises(OperatorError, match="missing"):
        load_proxy(network, VARIABLES)
    with pytest.raises(OperatorError) as raised:
        load_proxy(Network("environment", tmp_path / "me:hidden"), VARIABLES)
    assert "hidden" not in str(raised.value)
    file.write_bytes(b"me:100% sure\r\n")
    file.chmod(0o644)
    with pytest.raises(OperatorError, match="chmod"):
        load_proxy(network, VARIABLES)
    file.chmod(0o600)
    assert load_proxy(network, VARIABLES).credentials == b"me:100% sure"


def test_child_processes_inherit_no_proxy_credentials(monkeypatch):
    monkeypatch.setattr(os, "environ", {**VARIABLES, "http_proxy": "u:p@h", "PATH": "a@b"})
    process._hide_proxy_credentials()
    assert os.environ.keys() == {"NO_PROXY", "PATH"}


@pytest.mark.parametrize(
    ("lifetime_days", "days_left", "warns"),
    [(365, 31, False), (365, 29, True), (8, 3, False), (8, 1, True), (8, -1, True)],
)
def test_crl_expiry_is_announced_and_for_anchor_only_to_its_owner(lifetime_days, days_left, warns):
    authority, now = Authority.create("bank"), datetime.now(UTC)
    end = now + timedelta(days=days_left)
    builder = x509.CertificateRevocationListBuilder().issuer_name(authority.certificate.subject)
    builder = builder.last_update(end - timedelta(days=lifetime_days)).next_update(end)
    crl = (
        builder.add_extension(x509.CRLNumber(9), critical=False)
        .sign(authority.key, SHA256())
        .public_bytes(Encoding.DER)
    )
    assert bool(find_crl_expiry(TrustStore.from_authority(authority).with_crl(crl), "bank", now)) == warns
    anchor = build_anchor(authority.issue("bank", generate_key().public_key()), [authority.certificate])
    trust = TrustStore((), (), {"bank": anchor}).with_crl(crl)
    assert bool(find_crl_expiry(trust, "bank", now)) == warns
    assert not find_crl_expiry(trust, "clinic", now)
