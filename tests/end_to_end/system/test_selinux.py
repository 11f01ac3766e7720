"""The packages work with SELinux enforcing, and cause no denial. Each test boots the emulated guest afresh."""

import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from appliance.study_setup.study_file import load_study
from tests.code_blocks import join_continuations
from tests.end_to_end.process.confined_code import SCRIPT, SCRIPT_SETTINGS, probe, study_file
from tests.end_to_end.system.cluster import CONFIGURATION, PKI, STATE, install_script, report
from tests.end_to_end.system.control import PLAYBOOKS, TOOLS
from tests.end_to_end.system.guests import CONTROL, sh, until
from tests.end_to_end.system.repository import ROOT
from tests.end_to_end.system.selinux_guest import ADDRESS, FOLDER, RPMS, WHEELS, SelinuxGuest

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
INSTALL_FOR_SCRIPTS = f"""
dnf install --assumeyes --quiet {RPMS}/*.rpm
install -o p2pfl-node -g p2pfl-node -m 0600 node0/tls/* {PKI}
install -d -o p2pfl-trainer /var/lib/p2pfl-trainer/rows
sed -e 's,^state = .*,state = "{STATE}",' -e 's,"tls/,"pki/,' \\
    -e 's,^path = .*,path = "/var/lib/p2pfl-trainer/rows",' node0/node.toml >{CONFIGURATION}
systemctl start p2pfl-node p2pfl-trainer
"""
OTHER_DATASET = "/var/lib/p2pfl-trainer/other/rows"
ADD_DATASET_WITHOUT_LANDLOCK = f"""
install -d -o p2pfl-trainer $(dirname {OTHER_DATASET})
install -o p2pfl-trainer /dev/null {OTHER_DATASET}
install -o p2pfl-trainer /dev/null /var/lib/p2pfl-trainer/rows/rows
printf '[data.other]\\npath = "%s"\\n' $(dirname {OTHER_DATASET}) >>{CONFIGURATION}
printf '[Service]\\nSystemCallFilter=~landlock_create_ruleset\\n' >/etc/systemd/system/p2pfl-trainer.service.d/old.conf
systemctl daemon-reload
systemctl restart p2pfl-node p2pfl-trainer
"""
RUNS_IN_UNIT = """
assert ":p2pfl_trainer_t:" in pathlib.Path("/proc/self/attr/current").read_text()
assert "p2pfl-job-" in pathlib.Path("/proc/self/cgroup").read_text()
"""
PREPARED_SCRIPT = """
import contextlib
from pathlib import Path
import numpy as np
import regex
from p2pfl_node import Site

assert regex.__file__.startswith("/var/lib/p2pfl-prepared/")
assert regex.fullmatch("[0-9]+", Path("base.txt").read_text())
assert ":p2pfl_trainer_t:" in Path("/proc/self/attr/current").read_text()
with contextlib.suppress(OSError), open(regex.__file__, "a"):
    raise SystemExit("the environment is writable")

for work in Site().work(initial={"w": np.zeros(2)}):
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})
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
        hosts = [f"--host={host}" for host in (CONTROL, ADDRESS, CONTROL)]
        sh(COMMAND, "init", "banks", *tables, *hosts, "--accept=all")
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
    page = join_continuations((ROOT / "docs/tutorials/tabular-data.md").read_text())
    commands = page.partition("## From tables to predictions")[2].split("```")[1]
    for command in re.findall(r"^(p2pfl-node (?:study|model) .*) --config \S+$", commands, re.MULTILINE):
        report(f"{command}\n{guest.run(f'{command} </dev/null 2>&1')}")

    assert guest.run("wc -l <predictions.csv") == "1501\n"
    assert guest.run("getenforce") == "Enforcing\n"
    for user, domain in (("p2pfl-node", "p2pfl_node_t"), ("p2pfl-trainer", "p2pfl_trainer_t")):
        assert guest.run(f"ps -o label= -u {user} | cut -d: -f3 | sort -u").split() == [domain]

    assert _denials(guest) == []
    assert "P2PFL_" in guest.run("journalctl -q -o export -u p2pfl-node")


def _denials(guest):
    records = guest.run("grep p2pfl /var/log/audit/audit.log").splitlines()
    return [record for record in records if "denied" in record]


@pytest.fixture
def script_study(guest, tmp_path):
    """Give the guest a node's files, and a study that needs a package and a pinned file. Return the study's digest."""
    with contextlib.chdir(tmp_path):
        for name in ("rows", "src"):
            Path(name).mkdir()
        Path("src/train.py").write_text(PREPARED_SCRIPT)
        Path("src/base.txt").write_text("123")
        sh(COMMAND, "init", "made", "--nodes=1", "--data=rows", "--accept=ask")
        file = Path("made/node0/node.toml")
        file.write_text(file.read_text().replace("[consensus]\n", SLOW_CONSENSUS))

        options = ("--weights=src/base.txt", "--rounds=1", f"--config={file}")
        sh(COMMAND, "study", "new", "letters", "src/train.py", *options)
        Path("letters.bundle/.source").unlink()  # a link to src, which scp refuses
        guest.upload(file.parent, *Path().glob("letters.*"))
        return load_study(Path("letters.toml")).digest


def test_prepared_script_trains_in_an_environment_that_the_trainer_cannot_write(guest, script_study):
    guest.run(INSTALL_FOR_SCRIPTS)
    guest.run("p2pfl-node study propose letters.toml")
    options = f"--digest {script_study} --wheels {WHEELS} --weights letters.files --json"
    prepared = json.loads(guest.run(f"umask 077; p2pfl-node study prepare letters {options}"))
    assert prepared["ok"]
    assert [package["name"] for package in prepared["packages"]] == ["regex"]

    guest.run(f"p2pfl-node study approve letters --digest {script_study} </dev/null")
    report(guest.run("timeout 900 p2pfl-node study wait letters"))

    labels = guest.run("find /var/lib/p2pfl-prepared -printf '%Z\\n' | cut -d: -f3 | sort -u")
    assert labels.split() == ["p2pfl_prepared_t"]
    # The files' modes stop the script's write before the policy does, so ask the kernel what that allows.
    contexts = "system_u:system_r:p2pfl_trainer_t:s0 system_u:object_r:p2pfl_prepared_t:s0"
    for kind in ("file", "dir"):
        allowed_text, _, _ = guest.run(f"compute_av {contexts} {kind}").partition("auditdeny")
        allowed = set(allowed_text.split())
        assert "read" in allowed
        assert not allowed & {"write", "append", "create", "unlink", "rename", "setattr", "add_name"}
    assert guest.run("getenforce") == "Enforcing\n"
    assert _denials(guest) == []


def test_script_is_confined_without_landlock_and_the_console_knows_its_users(guest, tmp_path):
    with contextlib.chdir(tmp_path):
        for name in ("rows", "src"):
            Path(name).mkdir()
        code = probe(hidden=[OTHER_DATASET], usable=["/var/lib/p2pfl-trainer/rows/rows"])
        Path("src/main.py").write_text(code + RUNS_IN_UNIT + SCRIPT)
        Path("draft.toml").write_text(study_file("directory", SCRIPT_SETTINGS, rounds=1))
        sh(COMMAND, "init", "made", "--nodes=1", "--data=rows", "--accept=ask")
        file = Path("made/node0/node.toml")
        file.write_text(file.read_text().replace("[consensus]\n", SLOW_CONSENSUS))
        sh(COMMAND, "study", "new", "confined", "--from=draft.toml", "--bundle=src", f"--config={file}")
        Path("confined.bundle/.source").unlink()  # a link to src, which scp refuses
        guest.upload(file.parent, *Path().glob("confined.*"))
    guest.run(INSTALL_FOR_SCRIPTS + ADD_DATASET_WITHOUT_LANDLOCK)

    guest.run("useradd --groups p2pfl-node steward")
    request = "curl --silent --output /dev/null --write-out '%{http_code}' http://localhost:7002/v1/status"
    until(lambda: guest.run(f"runuser -u steward -- {request}", check=False) == "200", "the console", 300)
    assert guest.run(f"runuser -u nobody -- {request}") == "403"

    log = "journalctl -q -n 80 -u 'p2pfl-*'; grep denied /var/log/audit/audit.log | tail -40"
    commands = "p2pfl-node study start confined.toml && timeout 900 p2pfl-node study wait confined"
    output = guest.run(f"({commands}) </dev/null 2>&1 || {{ echo FAILED; {log}; }}")
    assert "FAILED" not in output, output
    assert guest.run("getenforce") == "Enforcing\n"
    # The script's search of /proc is denied, as it should be.
    assert [record for record in _denials(guest) if 'dev="proc"' not in record] == []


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
