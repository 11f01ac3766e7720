"""``member create`` with the chains and subjects of corporate CAs."""

import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509

from appliance.cli.main import main

CA = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign,cRLSign\n"
LEAF = "keyUsage=digitalSignature\nextendedKeyUsage=serverAuth,clientAuth\nsubjectAltName=DNS:fl.bank.example\n"
TEMPLATE = "1.3.6.1.4.1.311.20.2=ASN1:BMPSTRING:WebServer\n"
EC, RSA = "ec -pkeyopt ec_paramgen_curve:P-384", "rsa:2048"

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")]


@pytest.fixture(autouse=True)
def _in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def create(*options):
    return CliRunner().invoke(
        main, ["member", "create", "bank", "--host=fl.bank.example", "--config=node.toml", *options]
    )


def openssl(line):
    subprocess.run(["openssl", *line.split()], check=True, capture_output=True)


def install(key=EC, root="", issuing="", leaf="", ca_extensions="", leaf_extensions=""):
    """``root``, ``issuing`` and ``leaf`` are options of openssl for signing that certificate."""
    create("--csr")
    Path("ca.ext").write_text(CA + ca_extensions)
    Path("leaf.ext").write_text(LEAF + leaf_extensions)
    openssl(f"req -x509 -newkey {key} -nodes -keyout root.key -out root.pem -subj /DC=example/DC=bank/CN=Root {root}")
    openssl(f"req -newkey {EC} -nodes -keyout ca.key -out ca.csr -subj /DC=example/DC=bank/CN=Issuing")
    openssl(f"x509 -req -in ca.csr -CA root.pem -set_serial 2 -CAkey root.key -extfile ca.ext -out ca.pem {issuing}")
    openssl(f"x509 -req -in bank.csr -CA ca.pem -set_serial 2 -CAkey ca.key -extfile leaf.ext -out leaf.pem {leaf}")
    openssl("crl2pkcs7 -nocrl -certfile ca.pem -certfile root.pem -outform DER -out chain.p7b")
    return create("--certificate", "leaf.pem", "--certificate", "chain.p7b")


@pytest.mark.slow
@pytest.mark.parametrize(
    "chain",
    [
        {"key": RSA, "root": "-sha1", "issuing": "-sigopt rsa_padding_mode:pss", "leaf_extensions": TEMPLATE},
        {"key": "ed25519"},
        {"ca_extensions": "nameConstraints=critical,permitted;DNS:bank.example,excluded;IP:0.0.0.0/0.0.0.0"},
        {
            "ca_extensions": "certificatePolicies=@p\n[p]\npolicyIdentifier=1.2.3\n"
            "userNotice=@n\n[n]\nexplicitText=BMP:Policy"
        },
    ],
    ids=["sha1 root and pss", "ed25519", "name constraints", "policy notice"],
)
def test_chain_is_accepted(chain):
    result = install(**chain)
    assert result.exit_code == 0, result.output


def test_subject_as_windows_prints_it_is_accepted():
    result = create("--csr", "--subject", 'CN=fl, O="A+B, Inc.", OID.2.5.4.97=X, S=Hessen, C=DE')
    assert result.exit_code == 0, result.output
    subject = x509.load_pem_x509_csr(Path("bank.csr").read_bytes()).subject
    assert [each.value for each in subject] == ["DE", "Hessen", "X", "A+B, Inc.", "fl"]


def test_issuing_ca_signed_with_sha1_is_not_called_missing():
    result = install(key=RSA, issuing="-sha1")
    assert (result.exit_code, "SHA1" in result.output, "CN=Issuing" in result.output) == (1, True, True)


def test_name_constraint_is_not_blamed_on_key_usage():
    result = install(ca_extensions="nameConstraints=permitted;DNS:corp.example")
    assert (result.exit_code, "constraints" in result.output, "CN=Issuing" in result.output) == (1, True, True)


def test_issuing_ca_for_servers_only_is_named():
    assert "Issuing" in install(ca_extensions="extendedKeyUsage=serverAuth").output


def test_request_of_outbound_only_member_has_no_dns_name():
    CliRunner().invoke(main, "member create clinic --outbound-only --csr --config node.toml")
    extensions = x509.load_pem_x509_csr(Path("clinic.csr").read_bytes()).extensions
    assert {type(each.value) for each in extensions} == {x509.KeyUsage, x509.ExtendedKeyUsage}
