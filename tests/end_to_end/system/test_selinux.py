"""The packages work with SELinux enforcing, and cause no denial. Each test boots the emulated guest afresh."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.end_to_end.system.cluster import CONFIGURATION, PKI, STATE, report
from tests.end_to_end.system.guests import CONTROL, sh
from tests.end_to_end.system.repository import ROOT
from tests.end_to_end.system.selinux_guest import ADDRESS, FOLDER, RPMS, SelinuxGuest

pytestmark = [pytest.mark.selinux, pytest.mark.timeout(5400)]

COMMAND = Path(sys.executable).with_name("p2pfl-node")
SLOW_CONSENSUS = "[consensus]\nheartbeat_interval_s = 2.0\nelection_timeout_s = 30.0\n"
INSTALL_NODE = f"""
dnf install --assumeyes --quiet {RPMS}/*.rpm
semanage port -a -t p2pfl_node_port_t -p tcp 7010
install -o p2pfl-node -g p2pfl-node -m 0600 node1/tls/* {PKI}
install -o p2pfl-trainer -g p2pfl-trainer -m 0600 bank1.csv /var/lib/p2pfl-trainer
sed -e 's,^state = .*,state = "{STATE}",' -e 's,"tls/,"pki/,' \\
    -e 's,^path = .*,path = "/var/lib/p2pfl-trainer/bank1.csv",' node1/node.toml >{CONFIGURATION}
systemctl start p2pfl-node p2pfl-trainer
"""


@pytest.fixture
def guest():
    guest = SelinuxGuest(FOLDER)
    with guest.booted():
        yield guest


@pytest.fixture
def banks(guest, tmp_path):
    """The cluster of the tutorial on tables. The guest gets the files of node1, and the other nodes run on the host."""
    with contextlib.chdir(tmp_path), contextlib.ExitStack() as stack:
        sh(sys.executable, ROOT / "examples/bank_tables.py")
        tables = [f"--data=table:bank{number}.csv" for number in range(3)]
        sh(COMMAND, "init", "banks", *tables, f"--host={CONTROL}", f"--host={ADDRESS}", f"--host={CONTROL}")
        for file in Path("banks").glob("*/node.toml"):
            file.write_text(file.read_text().replace("[consensus]\n", SLOW_CONSENSUS))
        guest.upload(Path("banks/node1"), Path("bank1.csv"))

        for name in ("node0", "node2"):
            log = stack.enter_context(Path(f"{name}.log").open("w"))
            command = [COMMAND, "run", "--config", f"banks/{name}/node.toml"]
            node = stack.enter_context(subprocess.Popen(command, stderr=log))
            stack.callback(node.terminate)
        yield


@pytest.mark.usefixtures("banks")
def test_installed_node_runs_the_tutorials_study_to_its_predictions(guest):
    guest.run(INSTALL_NODE)
    page = (ROOT / "docs/tutorials/tabular-data.md").read_text()
    commands = page.partition("## From tables to predictions")[2].split("```")[1]
    for command in re.findall(r"^(p2pfl-node (?:study|model) .*) --config \S+$", commands, re.MULTILINE):
        report(f"{command}\n{guest.run(f'{command} </dev/null 2>&1')}")

    assert guest.run("wc -l <predictions.csv") == "1501\n"
    assert guest.run("getenforce") == "Enforcing\n"
    for user, domain in (("p2pfl-node", "p2pfl_node_t"), ("p2pfl-trainer", "p2pfl_trainer_t")):
        assert guest.run(f"ps -o label= -u {user} | cut -d: -f3 | sort -u").split() == [domain]

    records = guest.run("grep p2pfl /var/log/audit/audit.log").splitlines()
    assert [record for record in records if "denied" in record] == []
    assert "P2PFL_" in guest.run("journalctl -q -o export -u p2pfl-node")


def test_verify_on_rhel_passes(guest):
    guest.upload(ROOT / "packaging/rpm/verify-on-rhel")
    report(guest.run(f"./verify-on-rhel --yes {RPMS} </dev/null"))
