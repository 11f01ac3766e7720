"""A model of 750 MB trains under the shipped units, with the settings that ``init`` writes."""

from collections.abc import Iterator

import pytest

from tests.system.cluster import Cluster, report, show, train_single_node
from tests.system.guests import CACHE, Lab, sh
from tests.system.repository import VERSIONS
from tests.system.test_trainer import TRAINER, HardenedGuest

TASK = """
import torch
from appliance.trainer.task import Samples, Task
from torch import nn


class Wide(Task):
    name = "wide"

    def network(self):
        width = 13_700
        return nn.Sequential(nn.Linear(4, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 2))


def make(data, options, folder):
    rows = torch.randn(32, 4)
    samples = Samples(rows, (rows.sum(1) > 0).long())
    return Wide(samples, samples)
"""


@pytest.fixture
def site(lab: Lab) -> Iterator[HardenedGuest]:
    """A guest with the packages and the task. Its disk is not on the tmpfs, which would count as its memory."""
    folder = CACHE / "large-disk"
    sh("rm", "-rf", folder)
    guest = HardenedGuest(CACHE / "rootfs", folder)
    guest.make_disk()
    guest.boot()
    try:
        guest.wait_up()
        guest.run(f"rpm -i --quiet /mnt/el8-provides-*.rpm /mnt/p2pfl-{{node,node-core,trainer}}-{VERSIONS[0]}-*.rpm")
        guest.run(f"mkdir /opt/tasks; cat >/opt/tasks/wide.py <<'END'\n{TASK}\nEND")
        yield guest
    finally:
        guest.power_off()
        sh("rm", "-rf", folder)


def test_model_of_750_mb_trains_with_default_settings(site: HardenedGuest) -> None:
    train_single_node(site, "--task wide:make --task-folder /opt/tasks", 'exchange = "sum"', within_s=400)
    Cluster([site]).wait_version(2, within_s=300)
    assert show(site, "NRestarts") == show(site, "NRestarts", unit=TRAINER) == {"NRestarts": "0"}
    sizes = site.run("stat --format %s /var/lib/p2pfl-node/models/*.safetensors").split()
    assert min(map(int, sizes)) > 750e6
    peak_kb = int(site.run(f"awk '/VmHWM/ {{print $2}}' /proc/{site.processes()[0]}/status"))
    assert peak_kb < 250_000
    report(f"a model of 750 MB trains for two rounds, and the node's peak memory is {peak_kb // 1000} MB")
