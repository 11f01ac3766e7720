"""The pages for operators work to the letter, on machines of their own.

What people do between two commands, such as sending a file or waiting for an election, the tests do here.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.stories.machines import EACH, Machine, blocks, machines
from tests.process.waiting import until

AUTHORITY = "10.0.0.10"
NODES = {"node1": "10.0.0.11", "node2": "10.0.0.12", "node3": "10.0.0.13"}
NEW = "node4"
PKI = "/etc/p2pfl-node/pki"
CONFIGURATION = "/etc/p2pfl-node/node.toml"


def _may_make_machines() -> bool:
    """Tell whether this user and this system allow network namespaces."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        return False
    name = f"p2pfl-{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, check=False).returncode == 0
    return made and subprocess.run(["ip", "netns", "delete", name], check=False).returncode == 0


pytestmark = pytest.mark.skipif(not _may_make_machines(), reason="it takes root and network namespaces")


def _wait_until(machine: Machine, command: str, says: str) -> str:
    """Type a command until it says something; return all that it says then."""

    def said() -> str:
        text = machine.type(f"{command} || true")
        return text if says in text else ""

    return until(said, f"{command} says {says!r}", within_s=90, every_s=0.5)


def test_the_quick_start(tmp_path: Path) -> None:
    with machines(tmp_path, NODES.values()) as found:
        said: list[str] = []
        for where, commands in blocks("quick-start.md"):
            on = list(found.values()) if where == EACH else [found[where]]
            if "p2pfl-node status" in commands:
                _wait_until(on[0], "p2pfl-node status", "is missing" if said else "All is well")
            if "model list" in commands:
                _wait_until(on[0], "p2pfl-node model list", " 3/3 ")
            # The software is there already.
            typed = commands.replace("python3 -m venv ~/p2pfl-node && ~/p2pfl-node/bin/pip install .", "true")
            for machine in on:
                machine.begin(typed)
            for machine in on:
                machine.wait()
            if "p2pfl-node status" in commands:
                said.append(on[0].said)
        assert len(said) == 2
        assert "<!doctype html>" in found[NODES["node3"]].type("curl -s http://localhost:7002")


class Fleet:
    """Machines with RHEL, and one with the authority."""

    def __init__(self, found: dict[str, Machine]) -> None:
        self.authority = found.pop(AUTHORITY)
        self.nodes = {f"node{number}": machine for number, machine in enumerate(found.values(), start=1)}

    def type(self, where: str, commands: str) -> None:
        """Type commands of a page. Where they are for each node, they are written for node1."""
        if where != EACH:
            machines = [self.authority, *self.nodes.values()]
            next(machine for machine in machines if machine.address == where).type(commands, within_s=120)
            return
        for name in NODES:
            self.type_for(name, commands)

    def type_for(self, name: str, commands: str) -> None:
        """Type on a node what a page says for node1."""
        for own in ('node = "{}"', "csr {} ", "{}.pem"):
            commands = commands.replace(own.format("node1"), own.format(name))
        self.nodes[name].type(commands)

    def bring_requests(self) -> None:
        """Send each node's request to the authority."""
        for name, machine in self.nodes.items():
            if (request := machine.path(f"{PKI}/node.csr")).exists():
                shutil.copy(request, self.authority.home / f"{name}.csr")

    def bring_certificates(self, folder: str = "authority") -> None:
        """Send each node its certificate, and the authority's."""
        for name, machine in self.nodes.items():
            if (certificate := self.authority.home / f"{name}.pem").exists():
                shutil.copy(certificate, machine.home)
            shutil.copy(self.authority.home / folder / "ca.pem", machine.home)


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    with machines(tmp_path, (AUTHORITY, *NODES.values(), "10.0.0.14")) as found:
        yield Fleet(found)


def test_installing_and_operating(fleet: Fleet) -> None:
    _install(fleet)
    _operate(fleet)


def _install(fleet: Fleet) -> None:
    for where, commands in blocks("install-rhel.md"):
        if "pki issue" in commands:
            fleet.bring_requests()
        elif "install -m 0644" in commands:
            fleet.bring_certificates()
        elif commands.startswith("p2pfl-node status"):
            _wait_until(fleet.nodes["node2"], "p2pfl-node status", "There is no study")
        elif "loans.csv" in commands:
            (fleet.nodes["node1"].home / "loans.csv").touch()
        # The page's study has a round a minute. With quicker ones, the versions that operate.md names must stay longer.
        quicker = commands.replace('data = "digits"\n', 'data = "digits"\n[rounds]\ninterval_s = 10\n')
        fleet.type(where, quicker.replace("[identity]\n", "[models]\nkeep = 100\n\n[identity]\n"))
    fleet.nodes["node3"].type("p2pfl-node study approve digits")
    _wait_until(fleet.nodes["node3"], "p2pfl-node model list", " 3/3 ")


def _operate(fleet: Fleet) -> None:
    first, fourth = fleet.nodes["node1"], fleet.nodes[NEW]
    for where, commands in blocks("operate.md"):
        if "member recover" in commands or "consensus" in commands:
            continue  # test_recovery.py
        if "enable --now" in commands:
            _prepare(fleet, NEW)
        elif "model rollback" in commands:
            fourth.type("systemctl start p2pfl-node")
            assert "node4 votes" in first.type("p2pfl-node member add node4 --host 10.0.0.14")
            fourth.type("p2pfl-node study approve digits")
        elif "pki issue" in commands:
            shutil.copy(first.path(f"{PKI}/node.csr"), fleet.authority.home)
        elif "pki install" in commands:
            shutil.copy(fleet.authority.home / "new.pem", first.path(PKI))
        elif "pki revoke" in commands:
            for name in ("node1", "node2"):
                fleet.nodes[name].type("p2pfl-node member remove node4")
        elif "pki distribute" in commands:
            shutil.copy(fleet.authority.home / "authority" / "revoked.pem", first.home)
        elif "--after" in commands:
            shutil.copy(first.path(f"{PKI}/ca.pem"), fleet.authority.home / "old.pem")
        elif "both.pem" in commands:
            for name in NODES:
                shutil.copy(fleet.authority.home / "new-authority" / "both.pem", fleet.nodes[name].home)
        elif "install -m 0644 ca.pem" in commands:
            _renew_all(fleet)
        fleet.type(where, commands)
    _wait_until(first, "p2pfl-node status", "All is well")
    newest = re.findall(r"^ {0,6}(\d+) ", first.type("p2pfl-node model list"), re.MULTILINE)[-1]
    _wait_until(fleet.nodes["node3"], "p2pfl-node model list", f"\n{int(newest) + 1:7} ")


def _prepare(fleet: Fleet, name: str) -> None:
    """Install a further node up to its certificate, and configure it as operate.md says."""
    machine = fleet.nodes[name]
    for commands in (commands for where, commands in blocks("install-rhel.md") if where == EACH):
        if "install -m 0644" in commands:
            fleet.bring_requests()
            fleet.authority.type(f"p2pfl-node pki issue --ca authority --host {machine.address} {name}.csr")
            fleet.bring_certificates()
        fleet.type_for(name, commands)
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
    """Give each node a certificate of the new authority."""
    for name, address in NODES.items():
        fleet.nodes[name].type("p2pfl-node pki renew")
        shutil.copy(fleet.nodes[name].path(f"{PKI}/node.csr"), fleet.authority.home / "again.csr")
        fleet.authority.type(
            f"p2pfl-node pki issue --renew --ca new-authority --host {address} --out {name}-new.pem again.csr"
        )
        shutil.copy(fleet.authority.home / f"{name}-new.pem", fleet.nodes[name].path(f"{PKI}/new.pem"))
        fleet.nodes[name].type(f"p2pfl-node pki install {PKI}/new.pem")
    fleet.bring_certificates("new-authority")
