"""The operator documentation works as written, on simulated machines.

The tests perform the manual steps between commands, such as copying a file or waiting for an election.
"""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories.machines import EACH, ROOT, Machine, blocks, machines, needs_machines

CA_HOST = "10.0.0.10"
NODES = {"node1": "10.0.0.11", "node2": "10.0.0.12", "node3": "10.0.0.13"}
NEW = "node4"
PKI = "/etc/p2pfl-node/pki"
CONFIGURATION = "/etc/p2pfl-node/node.toml"
SCRIPT_HEADINGS = ("Add training data", "Prepare and start a study")


pytestmark = needs_machines


def _wait_until(machine: Machine, command: str, expected: str) -> str:
    """Repeat a command until its output contains the expected text, and return that output."""

    def matching_output() -> str:
        text = machine.run(f"{command} || true")
        return text if expected in text else ""

    return until(matching_output, f"{command} prints {expected!r}", within_s=90, every_s=0.5)


@pytest.mark.release
@pytest.mark.timeout(400)
def test_three_machines_tutorial_runs_as_written(tmp_path: Path) -> None:
    with machines(tmp_path, NODES.values()) as hosts:
        outputs: list[str] = []
        for host, commands in (*blocks("tutorials/installation.md"), *blocks("tutorials/three-machines.md")):
            targets = list(hosts.values()) if host == EACH else [hosts[host]]
            if "p2pfl-node status" in commands:
                _wait_until(targets[0], "p2pfl-node status", "is missing" if outputs else "Cluster is healthy")
            if "model list" in commands:
                _wait_until(targets[0], "p2pfl-node model list", " 3/3 ")
            # The software is there already.
            script = commands.replace("python3 -m venv ~/p2pfl-node && ~/p2pfl-node/bin/pip install .", "true")
            for machine in targets:
                machine.submit(script)
            for machine in targets:
                machine.wait(within_s=240)
            if "p2pfl-node status" in commands:
                outputs.append(targets[0].output)
        assert len(outputs) == 2
        assert "<!doctype html>" in hosts[NODES["node3"]].run("curl -s http://localhost:7002")


class Fleet:
    """The simulated RHEL nodes, and a machine with the CA."""

    def __init__(self, hosts: dict[str, Machine]) -> None:
        self.ca = hosts.pop(CA_HOST)
        self.nodes = {f"node{number}": machine for number, machine in enumerate(hosts.values(), start=1)}

    def run(self, host: str, commands: str) -> None:
        """Run a page's commands on a machine. Commands for every node are written for node1."""
        if host != EACH:
            machines = [self.ca, *self.nodes.values()]
            next(machine for machine in machines if machine.address == host).run(commands, within_s=120)
            return
        for name in NODES:
            self.run_on(name, commands)

    def run_on(self, name: str, commands: str) -> None:
        """Run commands written for node1 on another node."""
        for template in ('node = "{}"', "csr {} ", "{}.pem"):
            commands = commands.replace(template.format("node1"), template.format(name))
        self.nodes[name].run(commands)

    def copy_csrs(self) -> None:
        """Copy each node's CSR to the CA machine."""
        for name, machine in self.nodes.items():
            if (request := machine.path(f"{PKI}/node.csr")).exists():
                shutil.copy(request, self.ca.home / f"{name}.csr")

    def copy_certificates(self, folder: str = "authority") -> None:
        """Copy each node's certificate and the CA certificate to the node."""
        for name, machine in self.nodes.items():
            if (certificate := self.ca.home / f"{name}.pem").exists():
                shutil.copy(certificate, machine.home)
            shutil.copy(self.ca.home / folder / "ca.pem", machine.home)


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    with machines(tmp_path, (CA_HOST, *NODES.values(), "10.0.0.14")) as hosts:
        yield Fleet(hosts)


@pytest.mark.release
def test_installation_and_operation_pages_run_as_written(fleet: Fleet) -> None:
    _install(fleet)
    _operate(fleet)


def _install(fleet: Fleet) -> None:
    script_blocks = blocks("operations/rhel.md", *SCRIPT_HEADINGS)
    for host, commands in blocks("operations/rhel.md"):
        if (host, commands) in script_blocks:
            continue
        if "pki issue" in commands:
            fleet.copy_csrs()
        elif "install -m 0644" in commands:
            fleet.copy_certificates()
        elif commands.startswith("p2pfl-node status"):
            _wait_until(fleet.nodes["node2"], "p2pfl-node status", "No studies yet")
        # The page's study runs one round per minute. With faster rounds, keep the versions that are exported.
        quicker = commands.replace('data = "digits"\n', 'data = "digits"\n[rounds]\ninterval_s = 10\n')
        fleet.run(host, quicker.replace("[identity]\n", "[models]\nkeep = 100\n\n[identity]\n"))
    fleet.nodes["node3"].run("p2pfl-node study approve digits")
    _wait_until(fleet.nodes["node3"], "p2pfl-node model list", " 3/3 ")


@pytest.mark.release
@pytest.mark.timeout(600)
def test_installation_page_leads_to_a_private_script_at_three_prepared_sites(fleet: Fleet) -> None:
    _install(fleet)
    for machine, site in zip(fleet.nodes.values(), "abc", strict=False):
        # The page writes to /srv, which is otherwise the host's.
        machine.run("mount -t tmpfs tmpfs /srv; python $ROOT/examples/digit_sites.py")
        machine.run(f"python -m zipfile -e {site}.npz letters")
    for host, commands in blocks("operations/rhel.md", SCRIPT_HEADINGS[0]):
        fleet.run(host, commands.replace("[data.letters]\n", '[data.letters]\nprivacy_unit = "index"\n'))

    start, approve, export = (commands for _, commands in blocks("operations/rhel.md", SCRIPT_HEADINGS[1]))
    [privacy] = re.findall(r"`(--epsilon [^`]+)`", (ROOT / "docs/operations/rhel.md").read_text())
    author = fleet.nodes["node1"]
    author.run("install -D $ROOT/examples/private_pytorch.py src/train.py")
    start = start.replace("src/train.py", f"src/train.py {privacy}")
    # The confirmation needs a terminal.
    start = re.sub(r"p2pfl-node study prepare .*", r"echo y | script -qec '\g<0>' /dev/null", start)
    author.run(start, within_s=240)

    for name in ("node2", "node3"):
        review = _wait_until(fleet.nodes[name], "p2pfl-node study show letters", "--digest")
        digest = re.findall(r"--digest (\w+)", review)[0]
        fleet.nodes[name].run(approve.replace("DIGEST", digest), within_s=240)

    printed = author.run(export, within_s=240)
    assert 0 < float(re.findall(r"finished: .* epsilon ([\d.]+) of 3", printed)[0]) <= 3
    assert (author.home / "letters.safetensors").exists()


def _operation_blocks() -> list[tuple[str, str]]:
    """Return the blocks for a running cluster with a shared CA. test_recovery.py runs those for a lost quorum."""
    membership = blocks("operations/shared-ca.md", "Add a node", "Remove a node")
    models = blocks("guides/prediction-and-export.md")
    assert any("model rollback" in commands for _, commands in models)
    return [
        *blocks("operations/cluster-operation.md"),
        *membership,
        *blocks("operations/backup-and-recovery.md", "Replace a disk or a damaged state directory"),
        *models,
        *blocks("operations/shared-ca.md")[len(membership) :],
    ]


def _operate(fleet: Fleet) -> None:
    first, fourth = fleet.nodes["node1"], fleet.nodes[NEW]
    for host, commands in _operation_blocks():
        if "enable --now" in commands:
            _prepare(fleet, NEW)
        elif "pki issue" in commands:
            shutil.copy(first.path(f"{PKI}/node.csr"), fleet.ca.home)
        elif "pki install" in commands:
            shutil.copy(fleet.ca.home / "new.pem", first.path(PKI))
        elif "pki revoke" in commands:
            # The round after the rollback needs the sites of the first sum on that model, which may include node4.
            _wait_for_next_version(first, first)
            for name in ("node1", "node2"):
                fleet.nodes[name].run("p2pfl-node member remove node4")
        elif "pki distribute" in commands:
            shutil.copy(fleet.ca.home / "authority" / "revoked.pem", first.home)
        elif "--after" in commands:
            shutil.copy(first.path(f"{PKI}/ca.pem"), fleet.ca.home / "old.pem")
        elif "both.pem" in commands:
            for name in NODES:
                shutil.copy(fleet.ca.home / "new-authority" / "both.pem", fleet.nodes[name].home)
        elif "install -m 0644 ca.pem" in commands:
            _renew_all(fleet)
        elif "model rollback 2" in commands:  # a rollback to the latest version is refused
            _wait_until(first, "p2pfl-node model list", f"\n{3:7} ")
        fleet.run(host, commands)
        if "-delete" in commands:
            fourth.run("systemctl start p2pfl-node")
            assert "node4 is now a voter" in first.run("p2pfl-node member add node4 --host 10.0.0.14")
            fourth.run("p2pfl-node study approve digits")
    _wait_until(first, "p2pfl-node status", "Cluster is healthy")
    _wait_for_next_version(first, fleet.nodes["node3"])


def _wait_for_next_version(source: Machine, observer: Machine) -> None:
    """Wait until ``observer`` has the version after the one that is the latest at ``source``."""
    newest = re.findall(r"^ {0,6}(\d+) ", source.run("p2pfl-node model list"), re.MULTILINE)[-1]
    _wait_until(observer, "p2pfl-node model list", f"\n{int(newest) + 1:7} ")


def _prepare(fleet: Fleet, name: str) -> None:
    """Install another node, up to and including its certificate, and configure it as in shared-ca.md."""
    machine = fleet.nodes[name]
    for commands in (commands for host, commands in blocks("operations/rhel.md") if host == EACH):
        if "install -m 0644" in commands:
            fleet.copy_csrs()
            fleet.ca.run(f"p2pfl-node pki issue --ca authority --host {machine.address} {name}.csr")
            fleet.copy_certificates()
        fleet.run_on(name, commands)
        if "install -m 0644" in commands:
            break
    text = fleet.nodes["node1"].path(CONFIGURATION).read_text()
    for old, new in (
        ('node = "node1"', f'node = "{name}"'),
        ('name = "my-cluster"', 'name = "my-cluster"\njoin = true'),
        ("[cluster.members]", f'[cluster.members]\n{name} = {{ host = "{machine.address}" }}'),
    ):
        text = text.replace(old, new)
    machine.path(CONFIGURATION).write_text(text)


def _renew_all(fleet: Fleet) -> None:
    """Give each node a certificate from the new CA."""
    for name, address in NODES.items():
        fleet.nodes[name].run("p2pfl-node pki renew")
        shutil.copy(fleet.nodes[name].path(f"{PKI}/node.csr"), fleet.ca.home / "again.csr")
        fleet.ca.run(f"p2pfl-node pki issue --renew --ca new-authority --host {address} --out {name}-new.pem again.csr")
        shutil.copy(fleet.ca.home / f"{name}-new.pem", fleet.nodes[name].path(f"{PKI}/new.pem"))
        fleet.nodes[name].run(f"p2pfl-node pki install {PKI}/new.pem")
    fleet.copy_certificates("new-authority")
