"""Real nodes with their own trust anchors, while the leader's certificate expires and is renewed under a new CA."""

import os
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from appliance.cli.main import main
from appliance.cluster.pki.identity import read_certificate
from appliance.evidence import check
from appliance.site.client import SOCKET
from p2pfl_node import Node
from tests.corporate_ca import CorporateCA, pem
from tests.end_to_end.process.cluster import NodeProcess
from tests.end_to_end.process.numpy_sites_helpers import SITE
from tests.end_to_end.process.waiting import until
from tests.ports import free_ports

NAMES = ("a", "b", "c", "d")
CLUSTER_FILE = "loans.cluster.json"


def run(name: str, line: str) -> str:
    result = CliRunner().invoke(main, line.split(), input="y\n", env={"P2PFL_CONFIG": f"{name}/node.toml"})
    assert result.exit_code == 0, f"{line}: {result.output}{result.exception!r}"
    return result.output


def found(cleanup: ExitStack, authorities: dict[str, CorporateCA]) -> dict[str, NodeProcess]:
    for name, ca in authorities.items():
        create = f"member create {name} --host 127.0.0.1 --mesh-port {free_ports(3)}"
        run(name, f"{create} --csr")
        Path("issued.pem").write_bytes(pem(ca.issue(Path(name, f"{name}.csr").read_bytes()), *ca.chain))
        run(name, f"{create} --certificate issued.pem")
    run("a", "member found loans " + " ".join(f"{name}/{name}.member.json" for name in NAMES))
    nodes = {}
    for name in NAMES:
        run(name, f"member join {CLUSTER_FILE} --data digits --accept all")
        file = Path(name, "node.toml").absolute()
        file.write_text(f"{file.read_text()}\n[consensus]\nheartbeat_interval_s = 0.3\nelection_timeout_s = 3.0\n")
        nodes[name] = node = NodeProcess(file)
        node.has_trainer = False
        node.start()
        cleanup.callback(node.kill)
        environment = {**os.environ, "P2PFL_SITE": str(node.config.state / SOCKET)}
        cleanup.callback(cleanup.enter_context(subprocess.Popen([sys.executable, "-c", SITE], env=environment)).kill)
    return nodes


def wait_for_updates(node: NodeProcess, count: int) -> None:
    known = len(node.lineage())
    until(lambda: any(each.updates == count for each in node.lineage()[known:]), f"{count} updates", within_s=90)


def find_kinds(node: NodeProcess) -> set[str]:
    return {problem.kind for problem in node.api.status().problems}


@pytest.mark.release
@pytest.mark.timeout(400)
@pytest.mark.parametrize("is_stopped", [False, True])
def test_expired_leader_is_replaced_and_renewed_under_a_new_intermediate(tmp_path, monkeypatch, is_stopped):
    monkeypatch.chdir(tmp_path)
    authorities = {name: CorporateCA.create(name, intermediates=1) for name in NAMES}
    with ExitStack() as cleanup:
        nodes = found(cleanup, authorities)
        until(lambda: all((status := each.status()) and status.ready for each in nodes.values()), "ready", within_s=90)
        study = {"name": "s", "task": {"name": "own", "data": "digits"}, "rounds": {"interval_s": 0.5}}
        Node(Path("a/node.toml")).start(study | {"privacy": {"exchange": "sum"}})
        wait_for_updates(nodes["a"], 4)

        name = until(lambda: nodes["a"].api.status().leader, "a leader")
        leader, other, ca = nodes[name], nodes[min(set(NAMES) - {name})], authorities[name]
        current = read_certificate(leader.config.own_identity.certificate)
        expiring = replace(ca, now=datetime.now(UTC) + timedelta(seconds=10))
        Path("short.pem").write_bytes(pem(expiring.issue(current.public_key(), "CN=127.0.0.1", days=0)))
        run(name, "pki install short.pem")
        until(lambda: "path-expired" in find_kinds(leader), "the node names the expiry", within_s=30)
        until(lambda: other.api.status().leader not in (None, name), "another leader", within_s=15)
        wait_for_updates(other, 3)
        until(lambda: "path-peer-expired" in find_kinds(other), "a peer names the expiry")

        if is_stopped:
            assert leader.stop() == 0
        run(name, "pki renew")
        successor = ca.root.create_intermediate("CN=Issuing CA 2")
        Path("new.pem").write_bytes(pem(successor.issue(Path(name, f"{name}.csr").read_bytes()), *successor.chain))
        run(name, "pki install new.pem")
        if is_stopped:
            leader.start()
        until(lambda: other.api.members().changes, "the new intermediate is committed", within_s=60)
        wait_for_updates(other, 4)
        until(lambda: not leader.api.status().faults, "the node has no fault")
        run(other.name, "evidence s --out evidence.json")
        assert any("asked to update" in line for line in check.check(Path("evidence.json"), Path(CLUSTER_FILE), []))
        assert [node.name for node in nodes.values() if "Traceback" in node.log()] == []
