"""Under the shipped units, the trainer has the data but no keys or network, and the node has the reverse.

These tests use one guest that allows no user namespaces, as the STIG for RHEL 8 requires.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.system.cluster import (
    APPROVED,
    CONFIGURATION,
    PKI,
    STATE,
    Cluster,
    report,
    show,
    train_single_node,
)
from tests.end_to_end.system.guests import BRIDGE, CACHE, SUBNET, Guest, Lab, sh, until
from tests.end_to_end.system.repository import VERSIONS

TRAINER = "p2pfl-trainer"
TRAINER_STATE = "/var/lib/p2pfl-trainer"
DATA = f"{TRAINER_STATE}/loans.csv"
TASK_ERROR = "injected task failure"
STUDY = """
name = "tabular"
privacy.exchange = "sealed"
privacy.trusted_sites = true

[rounds]
interval_s = 1.0

[task]
name = "tabular"
data = "table"

[task.options]
label = "repaid"
classes = ["no", "yes"]
numbers = ["income"]
"""
INSTALL = f"""
rpm -i --quiet /mnt/el8-provides-*.rpm /mnt/p2pfl-{{node,node-core,trainer}}-{VERSIONS[0]}-*.rpm
echo income,repaid >{DATA}
for income in {{0..599}}; do
    if ((income % 100 < 50)); then echo "$((income % 100)),no"; else echo "$((income % 100)),yes"; fi
done >>{DATA}
chown {TRAINER}: {DATA}
chmod 0600 {DATA}
install -d -o {TRAINER} {TRAINER_STATE}/probes
# Else the test of the watchdog would take three quarters of a minute.
mkdir /etc/systemd/system/{TRAINER}.service.d
printf '[Service]\\nWatchdogSec=6\\nRestartSec=1\\n' >/etc/systemd/system/{TRAINER}.service.d/soon.conf
systemctl daemon-reload
mkdir /opt/tasks
"""
WITHOUT_MOUNTS = """
[Service]
InaccessiblePaths=
PrivateTmp=no
ProtectControlGroups=no
ProtectHome=no
ProtectKernelLogs=no
ProtectKernelModules=no
ProtectKernelTunables=no
ProtectProc=default
ProtectSystem=no
"""
"""Gives the trainer the host's file system, as systemd 239 does after a denied mount."""
SPY = f"""
import socket
from pathlib import Path

import torch
from appliance.trainer.task import Samples, Task
from torch import nn


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(4, 16, batch_first=True)
        self.output = nn.Linear(16, 2)

    def forward(self, rows):
        if Path("{TRAINER_STATE}/fail").exists():
            raise RuntimeError("{TASK_ERROR}")
        last = self.lstm(rows)[0][:, -1]
        with torch.autocast("cpu", dtype=torch.bfloat16):
            found = self.output(last)
        assert found.dtype == torch.bfloat16
        return found.float()


class Spy(Task):
    name = "spy"

    def network(self):
        return Network()


def tried(action):
    try:
        action()
    except OSError as error:
        return error.strerror
    return "DONE"


def make(data, options, folder):
    addresses = [("127.0.0.1", 7000), ("127.0.0.1", 7002), ("{SUBNET}.11", 22)]
    found = [tried(lambda a=a: socket.create_connection(a, 2)) for a in addresses]
    found += [tried(Path(file).read_bytes) for file in ("{PKI}/node.key", "{STATE}/tokens.seed")]
    found += [tried(lambda: socket.socket(socket.AF_UNIX).connect("{STATE}/operator.sock"))]
    Path("{TRAINER_STATE}/probes/found").write_text("\\n".join(found))
    rows = torch.randn(200, 5, 4)
    samples = Samples(rows, (rows.sum((1, 2)) > 0).long())
    return Spy(samples, samples)
"""


class HardenedGuest(Guest):
    """A guest in its own user namespace, so that it has its own limit on user namespaces."""

    def __init__(self, rootfs: Path, folder: Path) -> None:
        super().__init__(6, rootfs, folder, 6)
        self.namespaces = ["--private-users=identity", "--private-network"]
        self.binds = [f"--bind-ro={CACHE / 'repository'}:/mnt"]

    def _enter(self) -> list[str]:
        return [*super()._enter()[:-1], "-U", "--"]

    def plug_in(self) -> None:
        """Plug it into the bridge while it runs: its network belongs to its user namespace."""
        init = str(self.init)
        sh("ip", "link", "add", "p2pfl6", "type", "veth", "peer", "name", "eth0", "netns", init)
        sh("ip", "link", "set", "p2pfl6", "master", BRIDGE, "up")
        sh("nsenter", "-t", init, "-n", "ip", "address", "add", f"{self.address}/24", "dev", "eth0")
        sh("nsenter", "-t", init, "-n", "ip", "link", "set", "eth0", "up")

    def forbid_user_namespaces(self) -> None:
        """Set the limit to 0, in this guest only."""
        init = str(self.init)
        assert os.readlink(f"/proc/{init}/ns/user") != os.readlink("/proc/self/ns/user"), "this machine's own limit"
        sh("nsenter", "-t", init, "-U", "sh", "-c", "echo 0 >/proc/sys/user/max_user_namespaces")

    def processes(self) -> tuple[str, str]:
        """Return the main process ids of the node and the trainer; "0" stands for a service that does not run."""
        return show(self, "MainPID")["MainPID"], show(self, "MainPID", unit=TRAINER)["MainPID"]


@pytest.fixture(scope="module")
def site(lab: Lab, disks: Path, request: pytest.FixtureRequest) -> Iterator[HardenedGuest]:
    """A guest that allows no user namespaces, with the package installed."""
    assert lab.guests[0].address == f"{SUBNET}.11", "the spy tries to reach this one"
    guest = HardenedGuest(CACHE / "rootfs", disks / request.path.stem)
    guest.make_disk()
    guest.boot()
    try:
        guest.wait_up()
        guest.plug_in()
        guest.forbid_user_namespaces()
        assert "refused" in guest.run("unshare --user true 2>/dev/null || echo refused")
        guest.run(INSTALL)
        guest.run(f"cat >/opt/tasks/spy.py <<'END'\n{SPY}\nEND")
        yield guest
    finally:
        guest.power_off()
        sh("rm", "-rf", disks / request.path.stem)  # the disks may be in memory, which later tests need


def test_cnn_trains_without_user_namespaces(site: HardenedGuest) -> None:
    train_single_node(site, "--task cnn")
    assert show(site, "NRestarts") == show(site, "NRestarts", unit=TRAINER) == {"NRestarts": "0"}
    report("with user.max_user_namespaces = 0 both services start, and train the task cnn")


def test_site_trains_on_data_that_node_cannot_read(site: HardenedGuest) -> None:
    train_single_node(site, f"--data table:{DATA}", study=STUDY)
    assert "refused" in site.run(f"runuser -u p2pfl-node -- cat {DATA} 2>/dev/null || echo refused")
    # The directory is hidden in the node's mount namespace, even from root.
    assert site.run(f"ls -A /proc/{site.processes()[0]}/root{TRAINER_STATE}").strip() == ""
    report(f"{DATA}, mode 0600, trains the task tabular, and the node finds no such file")


def test_status_shows_a_trainer_without_its_mounts(site: HardenedGuest) -> None:
    def has_fault() -> bool:
        return "sandbox" in Cluster([site]).status(site)["fault_areas"]

    train_single_node(site, f"--data table:{DATA}", study=STUDY)
    assert not has_fault()

    drop_in = f"/etc/systemd/system/{TRAINER}.service.d/bare.conf"
    restart = f"systemctl daemon-reload; systemctl restart {TRAINER}"
    site.run(f"echo '{WITHOUT_MOUNTS}' >{drop_in}; {restart}")
    until(has_fault, "the fault", 60)
    report(site.run("p2pfl-node status || true"))

    site.run(f"rm {drop_in}; {restart}")
    until(lambda: not has_fault(), "the recovery", 60)


def test_study_trains_only_after_operator_approval(site: HardenedGuest) -> None:
    """The node claims that its site has approved the study, as a compromised one would (invariant 13)."""
    train_single_node(site, "--task ann")
    require_approval = 's/^accept = .*/accept = "ask"/; /^first = /d'
    site.run(f"sed -i '{require_approval}' {CONFIGURATION}; systemctl restart p2pfl-node")
    cluster = Cluster([site])

    def count_logged(text: str) -> int:
        return site.run(f"journalctl -q --no-pager -u {TRAINER}").count(text)

    refused, trained = "this site has not approved the study ann", "trained on"
    until(lambda: count_logged(refused), "the trainer refuses", 60)
    trainings = count_logged(trained)
    assert trainings
    refusals = count_logged(refused)
    site.run(f"systemctl restart {TRAINER}")  # one trainer logs the same refusal only once a minute
    until(lambda: count_logged(refused) > refusals, "the trainer refuses twice", 150)
    version = cluster.version(site)  # The node may have kept an update from before.

    for user in ("p2pfl-node", TRAINER):
        assert "Permission denied" in site.run(f"runuser -u {user} -- touch {APPROVED}/x 2>&1 || true")
    assert "only root may approve" in site.run("runuser -u p2pfl-node -- p2pfl-node study approve ann 2>&1 || true")
    for process in site.processes():
        # Not even as root.
        output = site.run(f"nsenter -t {process} -m touch {APPROVED}/x 2>&1 || true")
        assert "Read-only file system" in output, output

    assert count_logged(trained) == trainings
    site.run("p2pfl-node study approve ann")
    until(lambda: count_logged(trained) > trainings, "the trainer trains again", 90)
    cluster.wait_version(version + 1)
    report(
        "neither service can write an approval; without one the study does not train, and after study approve it does"
    )


def test_task_cannot_reach_network_or_read_keys(site: HardenedGuest, lab: Lab) -> None:
    train_single_node(site, "--task spy:make --task-folder /opt/tasks")
    assert site.can_connect("127.0.0.1", 7000), "the port must be reachable from outside the trainer"
    assert site.can_connect(lab.guests[0], 22)
    outcomes = site.run(f"cat {TRAINER_STATE}/probes/found").splitlines()
    assert len(outcomes) == 6
    assert "DONE" not in outcomes, outcomes
    report(
        f"a task that trains an LSTM in bfloat16 tried to reach three addresses and to read keys: {', '.join(outcomes)}"
    )


def test_trainer_watchdog_restart_does_not_restart_node(site: HardenedGuest) -> None:
    node, trainer = site.processes()
    site.run(f"kill -STOP {trainer}")
    until(lambda: site.processes()[1] not in {trainer, "0"}, "another trainer", 60)
    assert show(site, "Result", "NRestarts", unit=TRAINER)["NRestarts"] == "1"
    assert "Watchdog timeout" in site.run(f"journalctl -q --no-pager -u {TRAINER}")
    assert site.processes()[0] == node
    cluster = Cluster([site])
    cluster.wait_version(cluster.version(site) + 1)
    report("SIGSTOP of the trainer: its own watchdog ended it, the next one trains, and the node is the same process")


def test_restarting_node_restarts_trainer(site: HardenedGuest) -> None:
    # systemd propagates a restart to a running service, but not to one that is still starting.
    until(lambda: show(site, "ActiveState", unit=TRAINER)["ActiveState"] == "active", "the trainer runs", 60)
    before = site.processes()
    site.run("systemctl restart p2pfl-node")
    after = until(lambda: now if "0" not in (now := site.processes()) and now[1] != before[1] else None, "both", 60)
    assert after[0] != before[0]
    cluster = Cluster([site])
    cluster.wait_version(cluster.version(site) + 1)
    report("systemctl restart p2pfl-node restarted both, and rounds go on")


def test_failed_training_is_logged_by_node_in_one_line(site: HardenedGuest) -> None:
    site.run(f"touch {TRAINER_STATE}/fail")
    messages = until(
        lambda: [text for entry in Cluster([site]).journal(site) if TASK_ERROR in (text := str(entry["MESSAGE"]))],
        "the reason in the node's log",
        60,
    )
    assert not [text for text in messages if "\n" in text or "Traceback" in text]
    report(f"journalctl -u p2pfl-node: {messages[-1]}")


def test_stopping_node_stops_trainer(site: HardenedGuest) -> None:
    site.run("systemctl stop p2pfl-node")
    until(lambda: site.processes() == ("0", "0"), "both have ended", 30)
    assert show(site, "Result", unit=TRAINER) == {"Result": "success"}
