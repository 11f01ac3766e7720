"""The documented commands for a consortium work on real processes. The test is the e-mail, the corporate CA and
systemd.
"""

import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7

from appliance.cli.main import main
from appliance.common.errors import NodeGoneError
from appliance.config.cluster_file import read_member_file
from appliance.node.membership.cluster_init import ClusterPlan, create_cluster
from appliance.sdk.client import NodeApi
from appliance.sdk.node import Node
from tests.corporate_ca import CorporateCA
from tests.end_to_end.process.cluster import cli
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.machines import blocks
from tests.ports import free_ports

PAGE, RECOVERY_PAGE = "operations/consortium.md", "operations/backup-and-recovery.md"
FOUNDERS = ("bank", "clinic", "insurer")
GROUPS = {"each": FOUNDERS, "majority": ("bank", "insurer"), "survivors": ("bank", "insurer")}


class Sites:
    """Each organization's directory and node. Public files are copied to the others as soon as they are written."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root, self._monkeypatch = root, monkeypatch
        self.processes: dict[str, subprocess.Popen] = {}
        self.mail = root / "mail"
        self.mail.mkdir()

    def run(self, site: str, line: str) -> str:
        directory = self.root / site
        program, *words = shlex.split(line)
        if program == "systemctl":
            self.stop(site)
            if words[0] != "stop":
                self.start(site)
            return ""
        if "--host" in words:
            at = words.index("--host") + 1
            words[at : at + 1] = ["127.0.0.1", "--mesh-port", str(free_ports(3))]
        words = [str(self.mail / word) if (self.mail / word).is_file() else word for word in words]
        words = [str(directory / word) if word.startswith(f"{site}-ca") else word for word in words]
        self._monkeypatch.chdir(self.mail)
        result = CliRunner().invoke(main, words, input="y\n", env={"P2PFL_CONFIG": str(directory / "node.toml")})
        assert result.exit_code == 0, f"{site}: {line}\n{result.output}{result.exception!r}"
        for path in directory.glob("*.member.json"):
            shutil.copy(path, self.mail)
        return result.output

    def follow(self, heading: str, part: slice = slice(None), page: str = PAGE) -> None:
        selected = blocks(page, heading)[part]
        assert selected
        for where, commands in selected:
            for site in GROUPS.get(where, [where]):
                for line in commands.splitlines():
                    self.run(site, line)

    def start(self, site: str) -> None:
        config = self.root / site / "node.toml"
        if "[operator]" not in config.read_text():
            config.write_text(f"{config.read_text()}\n[operator]\nport = {free_ports()}\n")
        with (self.root / f"{site}.log").open("a") as log:
            self.processes[site] = subprocess.Popen(cli("run", "--no-trainer", "--config", config), stderr=log)
        if len(self.processes) == 1:
            self.wait(site, lambda api: api.status(), "responds")

    def stop(self, site: str) -> None:
        if process := self.processes.pop(site, None):
            process.terminate()
            assert process.wait(30) == 0

    def api(self, site: str) -> NodeApi:
        return NodeApi(self.root / site / "state")

    def wait(self, site: str, condition, what: str) -> None:
        def holds() -> bool:
            assert self.processes[site].poll() is None, (self.root / f"{site}.log").read_text()[-2000:]
            try:
                return bool(condition(self.api(site)))
            except NodeGoneError:
                return False

        until(holds, f"{site} {what}", within_s=60)

    def wait_for_voters(self, *names: str) -> None:
        def is_complete(api: NodeApi) -> bool:
            status = api.status()
            are_up = all(status.peers.get(name, "up") == "up" for name in names)
            return status.ready and are_up and api.members().voters.keys() == set(names)

        for site in names:
            self.wait(site, is_complete, f"is connected to the voters {names}")

    def issue(self, ca: CorporateCA) -> None:
        certificate = ca.issue((self.root / "insurer" / "insurer.csr").read_bytes())
        (self.mail / "insurer.cer").write_bytes(certificate.public_bytes(Encoding.DER))
        (self.mail / "chain.p7b").write_bytes(pkcs7.serialize_certificates(ca.chain, Encoding.DER))


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sites]:
    sites = Sites(tmp_path, monkeypatch)
    yield sites
    for process in sites.processes.values():
        process.kill()
        process.wait()


@pytest.mark.timeout(300)
def test_consortium_page_runs_as_written(sites: Sites) -> None:
    ca = CorporateCA.create("Insurer")
    sites.follow("Use a corporate CA", slice(1))
    sites.issue(ca)
    sites.follow("Use a corporate CA", slice(1, None))
    sites.follow("Found the cluster")
    sites.wait_for_voters(*FOUNDERS)
    fingerprint = sites.api("bank").members().cluster_fingerprint

    sites.follow("Admit or remove a member", slice(4))
    sites.run("bank", "p2pfl-node member add fund.member.json")
    sites.wait("clinic", lambda api: api.status().member_requests, "shows the request")
    [request] = Node(sites.root / "clinic" / "node.toml").member_requests()
    assert (request["node"], request["by"], request["missing"]) == ("fund", "bank", 1)
    assert request["command"] in sites.run("clinic", "p2pfl-node status")
    sites.run("bank", "p2pfl-node member add fund.member.json --take-back")
    assert sites.api("bank").members().requests == []
    sites.follow("Admit or remove a member", slice(4, 5))
    sites.wait_for_voters(*FOUNDERS, "fund")
    sites.follow("Admit or remove a member", slice(5, None))
    assert "fund" in sites.api("insurer").members().voters, "two of four are no majority"
    sites.run("clinic", "p2pfl-node member remove fund --wait")
    sites.stop("fund")

    sites.follow("Change your address")
    sites.wait_for_voters(*FOUNDERS)
    sites.follow("Renew your certificate", slice(2))
    sites.issue(ca.root.create_intermediate("CN=Insurer Issuing CA 2030,O=Insurer"))
    sites.follow("Renew your certificate", slice(2, None))
    sites.follow("After a stolen key")
    assert "REVOKED" not in sites.run("bank", "p2pfl-node pki show")
    sites.follow("Replace a trust anchor")
    sites.wait_for_voters(*FOUNDERS)
    members = sites.api("bank").members()
    assert members.cluster_fingerprint == fingerprint
    files = {name: read_member_file(sites.mail / f"{name}.member.json").fingerprint for name in FOUNDERS}
    assert members.fingerprints == files

    sites.stop("clinic")
    sites.follow("Recover from a permanent loss of quorum", page=RECOVERY_PAGE)
    sites.follow("Recover with own trust anchors", page=RECOVERY_PAGE)
    sites.wait_for_voters("bank", "insurer")
    members = sites.api("insurer").members()
    assert members.cluster_fingerprint not in ("", fingerprint)
    assert [(change.kind, change.node, change.by) for change in members.changes if change.kind != "updated"] == [
        ("added", "fund", ["bank", "insurer"]),
        ("removed", "fund", list(FOUNDERS)),
        ("replaced", "clinic", ["bank", "insurer"]),
        ("recovered", "bank", ["bank"]),
        ("added", "insurer", ["bank"]),
    ]


@pytest.mark.release
def test_cluster_with_shared_ca_migrates_and_a_member_rejoins_without_its_state(sites: Sites) -> None:
    paths = create_cluster(sites.root / "init", ClusterPlan(nodes=3, base_port=free_ports(30), accept="ask"))
    names = [path.parent.rename(sites.root / path.parent.name).name for path in paths]
    for name in names:
        sites.start(name)
    sites.wait_for_voters(*names)
    assert sites.api("node0").status().trust_notice
    for name, address in sites.api("node0").members().voters.items():
        sites.run(name, f"p2pfl-node member create {name} --host={address.host} --mesh-port {address.mesh_port}")
    sites.run("node0", f"p2pfl-node member found p2pfl {' '.join(f'{name}.member.json' for name in names)}")
    for name in names:
        config = sites.root / name / "node.toml"
        before = config.read_text()
        sites.run(name, "p2pfl-node member join p2pfl.cluster.json")
        assert config.read_text().replace('file = "cluster.json"\n', "") == before
        sites.run(name, "systemctl restart p2pfl-node")
        sites.wait_for_voters(*names)
    sites.wait("node0", lambda api: not api.status().trust_notice, "has left the shared CA")

    sites.run("node0", "p2pfl-node member export")
    sites.stop("node2")
    shutil.rmtree(sites.root / "node2" / "state")
    sites.run("node2", "p2pfl-node member join p2pfl.cluster.json")
    sites.start("node2")
    sites.wait("node2", lambda api: "demoted" in [change.kind for change in api.members().changes], "was a learner")
    sites.wait_for_voters(*names)
