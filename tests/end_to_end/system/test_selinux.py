"""The packages work with SELinux enforcing, and cause no denial. Each test boots the emulated guest afresh."""

import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.end_to_end.system.cluster import CONFIGURATION, PKI, STATE, install_script, report
from tests.end_to_end.system.control import PLAYBOOKS, TOOLS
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
INSTALL_WITH_UNLABELLED_DATA = f"""
dnf install --assumeyes --quiet {RPMS}/*.rpm
{install_script("node0")}
sed -i 's/^port = .*/port = 7002/' {CONFIGURATION}
install -D -m 0644 /dev/null /srv/loans/loans.csv
printf '[data.loans]\\nsource = "table"\\npath = "/srv/loans/loans.csv"\\n' >>{CONFIGURATION}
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


def _play(guest, folder, *task_files):
    """Run some of the role's task files, because all of site.yml is too slow here. Return the output."""
    hosts = {
        "node1": {**guest.inventory_variables, "p2pfl_node_mesh_port": 7200, "p2pfl_node_engine": "raftos"},
        "node2": {"p2pfl_node_mesh_port": 443},
    }
    tasks = [{"ansible.builtin.import_role": {"name": "p2pfl_node", "tasks_from": name}} for name in task_files]
    (folder / "hosts.json").write_text(json.dumps({"p2pfl_node": {"hosts": hosts}}))
    (folder / "play.yml").write_text(json.dumps([{"hosts": "node1", "gather_facts": False, "tasks": tasks}]))
    settings = {"HOME": str(folder), "ANSIBLE_CONFIG": str(PLAYBOOKS / "ansible.cfg"), "LC_ALL": "C.UTF-8"}
    result = subprocess.run(
        [TOOLS / "bin/ansible-playbook", "--timeout=120", "-i", "hosts.json", "play.yml"],
        cwd=folder,
        env=os.environ | settings,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    report(result.stdout + result.stderr)
    return " ".join(result.stdout.split())


def test_role_labels_the_ports_and_rejects_unlabelled_data(guest, tmp_path):
    sh(COMMAND, "init", tmp_path / "made", "--nodes=1", "--base-port=7200")
    guest.upload(tmp_path / "made/node0")
    guest.run(INSTALL_WITH_UNLABELLED_DATA)

    assert "needs the label p2pfl_trainer_data_t" in _play(guest, tmp_path, "selinux_ports", "data_access")
    labels = guest.run("semanage port --extract")
    assert set(re.findall(r"-p (\w+ \S+)", labels)) == {"tcp 7000-7002", "tcp 9464", "tcp 7200", "udp 7001"}

    guest.run("chcon -R -t p2pfl_trainer_data_t /srv/loans")
    assert "changed=0 unreachable=0 failed=0" in _play(guest, tmp_path, "selinux_ports", "data_access")
    guest.run("systemctl start p2pfl-node; exec 3<>/dev/tcp/127.0.0.1/7200")


def test_verify_on_rhel_passes(guest):
    guest.upload(ROOT / "packaging/rpm/verify-on-rhel")
    report(guest.run(f"./verify-on-rhel --yes {RPMS} </dev/null"))
