"""What ``test_trainer.py`` shares with other tests."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.system.cluster import (
    PKI,
    STATE,
    show,
)
from tests.end_to_end.system.guests import BRIDGE, CACHE, SUBNET, Guest, Lab, sh
from tests.end_to_end.system.repository import VERSIONS

TRAINER = "p2pfl-trainer"
TRAINER_STATE = "/var/lib/p2pfl-trainer"
DATA = f"{TRAINER_STATE}/loans.csv"
TASK_ERROR = "injected task failure"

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
