"""A model of 750 MB trains at three sites under the shipped units, with the settings that ``init`` writes."""

import json
from collections.abc import Iterator

import pytest

from tests.end_to_end.system.cluster import STATE, Cluster, install_script, report, show
from tests.end_to_end.system.guests import CACHE, Guest, Lab, sh
from tests.end_to_end.system.repository import VERSIONS
from tests.end_to_end.system.trainer_helpers import TRAINER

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
INSTALL = f"""
rpm -i --quiet /mnt/el8-provides-*.rpm /mnt/p2pfl-{{node,node-core,trainer}}-{VERSIONS[0]}-*.rpm
firewall-cmd --add-port=7000/tcp
mkdir /opt/tasks
cat >/opt/tasks/wide.py <<'END'{TASK}END
"""


@pytest.fixture
def sites(lab: Lab) -> Iterator[list[Guest]]:
    """Guests with the packages and the task. Their disks are not on the tmpfs, which would count as their memory."""
    folder = CACHE / "large-disks"
    sh("rm", "-rf", folder)
    (folder / "shared").mkdir(parents=True)
    guests = [Guest(number, CACHE / "rootfs", folder, 9) for number in (7, 8, 9)]
    try:
        for guest in guests:
            guest.binds = [f"--bind-ro={CACHE / 'repository'}:/mnt", f"--bind={folder / 'shared'}:/srv"]
            guest.plug_in()
            guest.make_disk()
            guest.boot()
            guest.wait_up()
            guest.run(INSTALL)
        yield guests
    finally:
        for guest in guests:
            guest.power_off()
        sh("rm", "-rf", folder)


def test_model_of_750_mb_trains_with_default_settings(sites: list[Guest]) -> None:
    hosts = " ".join(f"--host {site.address}" for site in sites)
    sites[0].run(f"p2pfl-node init /srv/made --nodes 3 {hosts} --task wide:make --task-folder /opt/tasks")
    for index, site in enumerate(sites):
        site.run(f"{install_script(f'/srv/made/node{index}')}\nsystemctl start p2pfl-node")
    Cluster(sites).wait_version(2, within_s=700)
    peaks_mb = []
    for site in sites:
        assert [model["updates"] for model in json.loads(site.get("/v1/lineage"))[:3]] == [0, 3, 3]
        assert show(site, "NRestarts") == show(site, "NRestarts", unit=TRAINER) == {"NRestarts": "0"}
        assert min(map(int, site.run(f"stat --format %s {STATE}/models/*.safetensors").split())) > 750e6
        peak_kb = site.run(f"awk '/VmHWM/ {{print $2}}' /proc/{show(site, 'MainPID')['MainPID']}/status")
        peaks_mb.append(int(peak_kb) // 1000)
    assert max(peaks_mb) < 250
    report(f"a model of 750 MB trains for two rounds, and a node's peak memory is {max(peaks_mb)} MB")
