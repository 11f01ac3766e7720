"""dnf installs a working node on a bare machine, with the packaged PyTorch or with a site's own Python."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.system.cluster import Cluster, report, train_single_node
from tests.end_to_end.system.control import TOOLS
from tests.end_to_end.system.guests import CACHE, Guest, Lab, sh
from tests.end_to_end.system.repository import INSTALL_RHEL_STUB, ROOT, URL, VERSIONS

INSTALL = "dnf install --assumeyes --quiet --setopt=install_weak_deps=False"
VALIDATE = """\
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
print(JsonStrictValidator(SchemaVersion.V1_6).validate_str(sys.stdin.read()))
"""
TREE = "/usr/lib64/p2pfl-node"
OWN_PYTHON = "/opt/torch/bin/python"
BUNDLED_SCRIPT = """
import os, pwd, socket
import numpy as np
from p2pfl_node import Site

def tried(action):
    try:
        action()
    except OSError:
        return "denied"
    return "DONE"

actions = [
    lambda: socket.create_connection(("127.0.0.1", 7000), 2),
    lambda: open("/etc/p2pfl-node/pki/node.key").close(),
    lambda: socket.socket(socket.AF_UNIX).connect("/var/lib/p2pfl-node/operator.sock"),
]
with open("found", "w") as file:
    print(pwd.getpwuid(os.getuid()).pw_name, *map(tried, actions), file=file)
for work in Site().work(initial={"w": np.zeros(2)}):
    work.submit({"w": work.weights["w"] + 1}, samples=20, metrics={"loss": 1.0})
"""


@pytest.fixture
def bare(lab: Lab, disks: Path) -> Iterator[Guest]:
    """A guest with the repository configured and none of our packages installed."""
    assert len(lab.guests) < 7
    guest = Guest(7, CACHE / "rootfs", disks, 7)
    guest.binds = [f"--bind-ro={CACHE / 'torch'}:/opt/torch", f"--bind-ro={CACHE / 'rpms-3.12'}:/mnt"]
    guest.plug_in()
    try:
        guest.replace()
        guest.run(INSTALL_RHEL_STUB)
        # firewalld, which has just started, may forget a connection.
        curl = "curl --silent --fail --max-time 5 --retry 9 --retry-all-errors"
        guest.run(f"{curl} --output /etc/yum.repos.d/p2pfl-node.repo {URL}/p2pfl-node.repo")
        yield guest
    finally:
        guest.power_off()
        guest.unplug()


def _packages(guest: Guest) -> list[str]:
    return sorted(guest.run("rpm -qa --qf '%{NAME}\\n' 'p2pfl-*'").split())


def _trainer_command(guest: Guest) -> str:
    return guest.run("tr '\\0' ' ' </proc/$(systemctl show -P MainPID p2pfl-trainer)/cmdline")


def _check_sbom(guest: Guest, package: str) -> None:
    """Check that a package's SBOM is valid and lists what rpm reports as bundled."""
    sbom = guest.run(f"cat /usr/share/p2pfl-node/{package.rpartition('-')[2]}.cdx.json")
    assert sh(TOOLS / "bin/python", "-c", VALIDATE, stdin=sbom).strip() == "None"
    provided = guest.run(f"rpm -q --provides {package}").splitlines()
    bundled = {line.split("(")[2].split(")")[0] for line in provided if line.startswith("bundled(")}
    own = {"p2pfl-node"} if package == "p2pfl-node-core" else set()
    assert {each["purl"].split("/")[1].split("@")[0] for each in json.loads(sbom)["components"]} == bundled | own


@pytest.mark.smoke
def test_dnf_installs_node_that_trains_and_runs_a_script_without_network_or_keys(bare: Guest) -> None:
    bare.run(f"{INSTALL} p2pfl-node")
    assert _packages(bare) == ["p2pfl-node", "p2pfl-node-core", "p2pfl-trainer"]
    train_single_node(bare, "--task ann")
    for package in ("p2pfl-node-core", "p2pfl-trainer"):
        _check_sbom(bare, package)
    bare.run("/usr/lib64/p2pfl-node/bin/python -I -c 'import torchvision'; test -d /etc/p2pfl-node/tasks")
    report(f"dnf install p2pfl-node: {', '.join(_packages(bare))}; it trains")
    _check_bundled_script(bare)


def _check_bundled_script(bare: Guest) -> None:
    output = bare.run(f"""
mkdir -p /root/study/src && cd /root/study
cat >src/train.py <<'END'
{BUNDLED_SCRIPT}
END
p2pfl-node study new bundled --bundle src --task train.py
sed -i 's/^last = .*/last = 2/' bundled.toml
p2pfl-node check bundled.toml
timeout 120 p2pfl-node study start bundled.toml --wait
p2pfl-node study show bundled
cat /var/lib/p2pfl-trainer/programs/bundled-*/found
""")
    assert "it has trained 2 rounds" in output, output
    assert output.split()[-4:] == ["p2pfl-trainer", "denied", "denied", "denied"], output
    report("the trainer ran a bundled script, which reached neither the node's port, its key nor its operator API")


def test_core_package_trains_with_sites_own_python(bare: Guest) -> None:
    """Also checks that our SELinux policy is pulled in when the targeted policy is installed."""
    bare.run(f"{INSTALL} selinux-policy-targeted; {INSTALL} p2pfl-node-core")
    assert _packages(bare) == ["p2pfl-node-core", "p2pfl-node-selinux"]
    bare.run(f"echo P2PFL_PYTHON={OWN_PYTHON} >>/etc/sysconfig/p2pfl-trainer")
    train_single_node(bare, "--task ann")
    assert _trainer_command(bare).startswith(OWN_PYTHON)
    assert f"python      {OWN_PYTHON}" in bare.run("p2pfl-node check")
    refused = bare.run("p2pfl-node simulate /root/made/node0/study.toml 2>&1 || true")
    assert "dnf install p2pfl-trainer" in refused, refused
    report(f"p2pfl-node-core alone trains with {OWN_PYTHON}")


def test_recipes_for_gpus_run_in_the_sandbox_on_the_cpu(bare: Guest) -> None:
    """The site's own Python has only PyTorch, so the recipes with further libraries are left out."""
    bare.run(f"{INSTALL} p2pfl-node-core")
    bare.run(f"echo P2PFL_PYTHON={OWN_PYTHON} >>/etc/sysconfig/p2pfl-trainer")
    train_single_node(bare, "--task ann")
    for name in ("verify-on-gpu", "recipes.py"):
        bare.run(f"cat >/root/{name} <<'END'\n{(ROOT / 'tests/gpu' / name).read_text()}END")

    output = bare.run("bash /root/verify-on-gpu --device cpu amp master-weights")
    assert output.split() == ["ok", "amp", "ok", "master-weights"], output
    assert "FAILED" in bare.run("! bash /root/verify-on-gpu amp")
    report("verify-on-gpu passes on the CPU if it is told so, and otherwise fails without a GPU")


def test_switch_to_python_3_12_loses_no_added_library_and_trains(bare: Guest) -> None:
    if "3.12" not in bare.run("ls /opt"):
        pytest.skip("guests of Debian 12 have no Python 3.12")
    bare.run(f"{INSTALL} selinux-policy-targeted p2pfl-node-core-{VERSIONS[0]}")
    bare.run(f"echo P2PFL_PYTHON={OWN_PYTHON} >>/etc/sysconfig/p2pfl-trainer")
    train_single_node(bare, "--task ann")
    added = f"{TREE}/lib/python3.11/site-packages/added"
    bare.run(f"mkdir {added}-1.0.dist-info; echo pip >{added}-1.0.dist-info/INSTALLER; touch {added}.py")
    bare.run(f"dnf upgrade --assumeyes --quiet; {TREE}/bin/python -c 'import added'")

    switch = "dnf upgrade --assumeyes /mnt/*.rpm"
    assert "added-1.0" in bare.run(f"! {switch} 2>&1")
    assert bare.run("rpm -qa --qf '%{VERSION}\\n' 'p2pfl-*'").split() == [VERSIONS[1], VERSIONS[1]]
    bare.run(f"{TREE}/bin/python -c 'import added'")

    bare.run(f"rm -r {added}*; {switch}; systemctl stop p2pfl-node-restart; systemctl restart p2pfl-node")
    assert bare.run(f"{TREE}/bin/python -V").startswith("Python 3.12.")
    cluster = Cluster([bare])
    cluster.wait_version(1)
    cluster.wait_version(cluster.version(bare) + 2)
    assert _trainer_command(bare).startswith(OWN_PYTHON)
    report("after the switch to Python 3.12, the study continues with the site's own libraries")
