"""``member create``, ``found`` and ``join``, and ``pki`` with own trust anchors, without a running node."""

import base64
import json
import os
import shutil
import tomllib
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner, Result
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7
from cryptography.x509.oid import ExtendedKeyUsageOID

from appliance.cli.main import main
from appliance.cluster.mesh.proxy_settings import load_proxy
from appliance.cluster.pki.authority import generate_key
from appliance.cluster.pki.identity import read_certificate
from appliance.config.cluster_file import encode_file, read_cluster_file, read_member_file
from appliance.config.config import load
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.node.membership.handler import RESTORED_MARKER
from appliance.node.membership.identities import load_identities
from appliance.node.membership.member_config import edit_document
from appliance.sdk.client import NodeApi
from appliance.sdk.views.members import MembersView
from tests.corporate_ca import CorporateCA, pem

PACKAGED = Path(__file__).parents[4] / "packaging/rpm/node.toml"
FILE = "loans.cluster.json"

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def ca() -> CorporateCA:
    return CorporateCA.create()


def call(site: str, line: str, answer: str = "y\n") -> Result:
    environment = {"P2PFL_CONFIG": f"{site}/node.toml"}
    return CliRunner().invoke(main, line.split(), input=answer, env=environment, catch_exceptions=False)


def run(site: str, line: str) -> str:
    result = call(site, line)
    assert result.exit_code == 0, result.output
    return result.output


def files() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def rejected(site: str, line: str, answer: str = "y\n") -> str:
    """Return the error of a command that fails and changes no file."""
    before, result = files(), call(site, line, answer)
    assert result.exit_code != 0, result.output
    assert files() == before
    return result.stderr


def found(*names: str, cluster: str = "loans") -> None:
    for name in names:
        if not Path(name, f"{name}.member.json").exists():
            run(name, f"member create {name} --host {name}.example")
    run("", f"member found {cluster} --out {FILE} {' '.join(f'{name}/{name}.member.json' for name in names)}")


def create_corporate(ca: CorporateCA, **options) -> None:
    run("a", "member create a --host a.example --csr")
    Path("a.pem").write_bytes(pem(ca.issue(Path("a/a.csr").read_bytes(), **options)))


def test_founding_on_loopback_has_no_warning_and_shows_the_fingerprints() -> None:
    outputs = []
    for port, name in enumerate("abcd", start=710):
        outputs.append(run(name, f"member create {name} --host 127.0.0.1 --mesh-port {port}0"))
        assert read_member_file(Path(name, f"{name}.member.json")).fingerprint in outputs[-1]

    members = " ".join(f"{name}/{name}.member.json" for name in "abcd")
    for line in (f"member found loans {members}", f"member join {FILE} --data digits"):
        outputs.append(run("a", line))
        assert read_cluster_file(Path(FILE)).fingerprint in outputs[-1]
    assert "Warning" not in "".join(outputs)


def test_join_replaces_the_packaged_template_and_keeps_a_copy() -> None:
    found("a", "b")
    shutil.copy(PACKAGED, "a/node.toml")
    run(
        "a",
        f"member join {FILE} --data loans=table:x=y.csv --id client --data digits --proxy http://proxy.example:3128",
    )
    config = load(Path("a/node.toml"))
    assert (config.peers, config.studies.accept, config.network.proxy) == (("b",), "ask", "http://proxy.example:3128")
    assert (config.data.keys(), config.data["loans"].path) == ({"loans", "digits"}, Path("x=y.csv").absolute())
    assert config.data["loans"].id == "client"
    assert load_identities(config).own
    assert Path("a/node.toml.former").read_text() == PACKAGED.read_text()


def test_join_takes_plain_directories_also_in_place_of_a_table() -> None:
    found("a", "b")
    Path("scans/year=1").mkdir(parents=True)
    run("a", f"member join {FILE} --data scans/year=1 --data notes=table:notes.csv")
    run("a", f"member join {FILE} --data notes=scans")
    data = load(Path("a/node.toml")).data
    directories = {name: dataset.path for name, dataset in data.items() if dataset.is_plain_directory}
    assert directories == {"directory": Path("scans/year=1").absolute(), "notes": Path("scans").absolute()}

    rejected("a", f"member join {FILE} --data scans --data scans/year=1")
    rejected("a", f"member join {FILE} --data tabel:notes.csv")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_gives_the_keys_to_the_owner_of_the_pki_directory_but_not_the_ca() -> None:
    Path("a/pki").mkdir(parents=True)
    os.chown("a/pki", 4711, 4711)
    found("a")
    run("a", f"member join {FILE}")
    assert {path.stat().st_uid for path in Path("a/pki").rglob("*")} == {4711}
    assert (Path("a/a-ca/ca.key").stat().st_uid, Path("a/cluster.json").stat().st_mode & 0o777) == (0, 0o644)


def test_cluster_file_without_a_protocol_is_accepted() -> None:
    found("a", "b")
    content = json.loads(Path(FILE).read_text())
    del content["protocol"]  # as release 0.3 writes it
    Path(FILE).write_text(json.dumps(content))
    run("b", f"member join {FILE}")
    assert load(Path("b/node.toml")).peers == ("a",)


def test_join_needs_a_confirmation_or_the_whole_fingerprint() -> None:
    found("a", "b")
    digits = read_cluster_file(Path(FILE)).fingerprint.replace(" ", "")
    for answer in ("n\n", "\n", ""):
        assert "--fingerprint" in rejected("a", f"member join {FILE}", answer)
    for wrong in (digits[:8], digits[::-1], ""):
        rejected("a", f"member join {FILE} --fingerprint={wrong}")
    assert call("a", f"member join {FILE} --fingerprint {digits.upper()}", "").exit_code == 0


def test_join_rejects_a_file_in_which_the_own_entry_is_missing_or_replaced() -> None:
    found("a", "b")
    run("impostor", "member create a --host a.example")
    run("c", "member create c --outbound-only")
    run("", "member found loans impostor/a.member.json b/b.member.json --out forged.json")
    assert "entry of a" in rejected("a", "member join forged.json")
    assert "not among the founders" in rejected("c", f"member join {FILE}")
    assert "network.proxy" in rejected("a", f"member join {FILE} --proxy socks5://proxy.example:1080")
    assert "network.listen" in rejected("a", f"member join {FILE} --listen nowhere")


def test_voter_without_a_log_that_joins_with_an_export_abstains() -> None:
    found("a", "b")
    run("a", f"member join {FILE}")
    assert not Path("a/state").exists()
    export = msgspec.structs.replace(read_cluster_file(Path(FILE)), is_export=True)
    Path("export.json").write_bytes(encode_file(export))
    assert call("a", "member join export.json", "").exit_code == 0
    assert Path("a/state", RESTORED_MARKER).exists()
    assert "older" in rejected("a", f"member join {FILE}")


def _shared_cluster(nodes: int, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = create_cluster(Path("init"), ClusterPlan(nodes=nodes, name="loans"))[0].parent.rename("node0") / "node.toml"
    for name in ("consensus/log", "models/m", "trainer/budget"):
        Path("node0/state", name).parent.mkdir()
        Path("node0/state", name).write_text(name)
    monkeypatch.setattr(NodeApi, "members", lambda _: MembersView(load(path).cluster.members, {}))
    return path


def test_single_node_trial_is_moved_aside_but_its_privacy_budget_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    path = _shared_cluster(1, monkeypatch)
    found("node0", "b")
    before = set(files().values())
    run("node0", f"member join {FILE}")
    config = load(path)
    assert (config.shared_identity, config.studies.accept, config.studies.first) == (None, "ask", None)
    assert {path.name for path in config.state.iterdir()} == {"former", "lock", "trainer"}
    assert before <= set(files().values())


def test_migration_only_adds_the_key_and_needs_the_current_members(monkeypatch: pytest.MonkeyPatch) -> None:
    path = _shared_cluster(2, monkeypatch)
    before = path.read_text()
    for names, cluster in ((("node0", "x"), "loans"), (("node0", "node1"), "other")):
        found(*names, cluster=cluster)
        rejected("node0", f"member join {FILE}")
        Path(FILE).unlink()
    found("node0", "node1")
    run("node0", f"member join {FILE}")
    assert path.read_text().replace('file = "cluster.json"\n', "") == before
    assert load_identities(load(path)).is_migrating


@pytest.mark.parametrize(
    "text",
    [
        '# [cluster]\n[ "cluster" ]  # ours\nname = "x"',
        'cluster.name = "x"  # ours\n[data.a]\nfile = "y"\n',
        'cluster = { name = "x", members = { a = {} } }  # ours\n',
        "[cluster.members.a]  # ours\n",
        "[cluster]\nfile = 'old'  # ours\n",
    ],
)
def test_a_key_is_set_in_any_spelling_of_its_table(text: str) -> None:
    edited, expected = edit_document(text, {("cluster", "file"): "c.json"}, Path()), tomllib.loads(text)
    expected["cluster"]["file"] = "c.json"
    assert (tomllib.loads(edited), "# ours" in edited) == (expected, True)


@pytest.mark.parametrize(
    ("first", "second", "cause"),
    [
        ("a --host h.example", "b --host H.example.", "same address"),
        ("a --host a.example", "a --host b.example", "both for a"),
        ("a --outbound-only", "b --outbound-only", "outbound-only"),
        ("a --host 127.0.1.1", "b --host b.example", "loopback"),
    ],
)
def test_found_rejects_members_that_could_not_form_a_cluster(first: str, second: str, cause: str) -> None:
    run("x", f"member create {first}")
    run("y", f"member create {second}")
    assert cause in rejected("", f"member found loans x/{first[0]}.member.json y/{second[0]}.member.json")


def test_create_again_keeps_the_keys_and_changes_the_address_until_the_node_joins() -> None:
    assert "port" in rejected("a", "member create a --host a.example:7000")
    run("a", "member create a --host typo.example")
    before = read_member_file(Path("a/a.member.json")).record
    run("a", "member create a --host a.example --mesh-port 443")
    after = read_member_file(Path("a/a.member.json")).record
    assert after == msgspec.structs.replace(before, address="a.example 443 7001")
    rejected("a", "member create b --host a.example")
    rejected("a", "member create a --host a.example --csr")
    found("a")
    run("a", f"member join {FILE}")
    assert "member update" in rejected("a", "member create a --host other.example")


ENCODINGS = {
    "PEM with text and CRLF": lambda chain: b"subject=x\r\n" + pem(*chain).replace(b"\n", b"\r\n") + b"end",
    "UTF-16": lambda chain: pem(*reversed(chain)).decode().encode("utf-16"),
    "PKCS7 DER": lambda chain: pkcs7.serialize_certificates(chain, Encoding.DER),
    "PKCS7 PEM": lambda chain: pkcs7.serialize_certificates(chain, Encoding.PEM),
    "PKCS7 of Windows": lambda chain: pkcs7.serialize_certificates(chain, Encoding.PEM).replace(
        b"PKCS7", b"CERTIFICATE"
    ),
    "base64": lambda chain: base64.encodebytes(pkcs7.serialize_certificates(chain, Encoding.DER)),
}


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_corporate_chain_is_read_in_any_encoding(ca: CorporateCA, encoding: str) -> None:
    create_corporate(ca)
    Path("chain").write_bytes(ENCODINGS[encoding](ca.chain))
    run("a", "member create a --host a.example --certificate chain --certificate a.pem")
    anchor = read_member_file(Path("a/a.member.json")).record.anchor
    assert (anchor.subject, len(anchor.intermediates)) == ("CN=a.example", 2)


@pytest.mark.parametrize(
    ("options", "skipped", "cause"),
    [
        ({}, 1, "Issuing CA 1"),
        ({}, 2, "Root CA"),
        ({"usages": [ExtendedKeyUsageOID.SERVER_AUTH]}, None, "clientAuth"),
        ({"days": -1}, None, "expired"),
    ],
)
def test_unusable_corporate_certificate_is_rejected_with_its_cause(ca: CorporateCA, options, skipped, cause) -> None:
    create_corporate(ca, **options)
    Path("chain").write_bytes(pem(*(each for index, each in enumerate(ca.chain) if index != skipped)))
    assert cause in rejected("a", "member create a --host a.example --certificate a.pem --certificate chain")


def test_renewal_needs_the_own_key_the_pinned_subject_and_a_node_for_a_new_intermediate(ca: CorporateCA) -> None:
    create_corporate(ca, subject="CN=fl,O=Bank")
    Path("chain").write_bytes(ca.chain_pem)
    run("a", "member create a --host a.example --certificate a.pem --certificate chain")
    found("a")
    run("a", f"member join {FILE}")
    run("a", "pki renew")
    request, other = Path("a/a.csr").read_bytes(), ca.root.create_intermediate("CN=Other")
    for content, cause in (
        (request, "signing request"),
        (pem(ca.issue(generate_key().public_key(), "CN=fl,O=Bank")), "this node's key"),
        (pem(ca.issue(request, "CN=mail,O=Bank")), "subject"),
        (pem(other.issue(request), other.certificate), "does not respond"),
    ):
        Path("new.pem").write_bytes(content)
        assert cause in rejected("a", "pki install new.pem")
    Path("new.pem").write_bytes(pem(ca.issue(request)))
    run("a", "pki install new.pem")
    assert (
        load_identities(load(Path("a/node.toml"))).own.identity.serial
        == read_certificate(Path("new.pem")).serial_number
    )


def test_own_root_renews_by_a_request_or_in_one_command() -> None:
    found("a", "b")
    run("a", f"member join {FILE}")
    rejected("a", "pki renew --ca b/b-ca")
    run("a", "pki renew")
    run("a", "pki issue --renew --ca a/a-ca a/a.csr --out new.pem")
    run("a", "pki install new.pem")
    run("a", "pki renew --ca a/a-ca")
    assert load_identities(load(Path("a/node.toml"))).own
    assert run("a", "pki list --ca a/a-ca").count("serial") == 3
    assert read_cluster_file(Path(FILE)).fingerprint in run("a", "pki show")


@pytest.mark.parametrize("is_revoked", [False, True])
def test_invalid_certificate_is_renewed_under_a_new_intermediate(ca, is_revoked):
    create_corporate(ca)
    Path("chain").write_bytes(ca.chain_pem)
    run("a", "member create a --host a.example --certificate a.pem --certificate chain")
    found("a")
    run("a", f"member join {FILE}")
    if is_revoked:
        Path("a/state").mkdir()
        Path("a/state/crls.pem").write_bytes(pem(ca.parent.crl([ca.certificate.serial_number])))
    else:
        Path("a/pki/member/node.pem").write_bytes(pem(ca.issue(Path("a/a.csr").read_bytes(), days=-1)))
    run("a", "pki renew")
    successor = ca.root.create_intermediate("CN=Successor")
    Path("new.pem").write_bytes(pem(successor.issue(Path("a/a.csr").read_bytes()), successor.certificate))
    run("a", "pki install new.pem")
    assert load_identities(load(Path("a/node.toml"))).own
    assert len(read_member_file(Path("a/a.member.json")).record.anchor.intermediates) == 3


def test_found_takes_a_member_file_from_the_configuration_directory() -> None:
    for name in "ab":
        run(name, f"member create {name} --host {name}.example")
    shutil.copy("b/b.member.json", ".")
    assert "c.member.json" in rejected("a", "member found loans a.member.json c.member.json")
    run("a", "member found loans a.member.json b.member.json")
    run("a", f"member join {FILE}")
    assert load(Path("a/node.toml")).peers == ("b",)


def test_join_takes_proxy_credentials_from_a_private_file() -> None:
    found("a", "b")
    join = f"member join {FILE} --proxy http://proxy.example:3128 --proxy-credentials"
    assert "secret" not in rejected("a", f"{join} user:secret")
    Path("proxy").write_text("user:secret\n")
    Path("proxy").chmod(0o644)
    rejected("a", f"{join} proxy")
    Path("proxy").chmod(0o600)
    assert "network.proxy" in rejected("a", f"member join {FILE} --proxy-credentials proxy")
    assert "secret" not in run("a", f"{join} proxy") + Path("a/node.toml").read_text()
    assert load_proxy(load(Path("a/node.toml")).network, {}).credentials == b"user:secret"
