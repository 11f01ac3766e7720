"""An analyst in the group p2pfl-node finishes a project on three installed nodes. Root only publishes and approves."""

import re
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from tests.end_to_end.system.cluster import CONFIGURATION, PKI, STATE, show
from tests.end_to_end.system.commands_helpers import WORK, Machine
from tests.end_to_end.system.guests import CACHE, Guest, sh, until
from tests.end_to_end.system.repository import ROOT, VERSIONS
from tests.end_to_end.system.trainer_helpers import DATA, TRAINER

INSTALL = f"""
rpm -i --quiet /mnt/el8-provides-*.rpm /mnt/p2pfl-{{node,node-core,trainer}}-{VERSIONS[0]}-*.rpm
firewall-cmd --quiet --add-port 7000/tcp
useradd --create-home --groups p2pfl-node analyst
mkdir '{WORK}'
"""
START = f"""
install -o p2pfl-node -g p2pfl-node -m 0600 tls/* {PKI}
install -o {TRAINER} -m 0600 loans.csv {DATA}
sed -e 's,^state = .*,state = "{STATE}",' -e 's,"tls/,"pki/,' node.toml >{CONFIGURATION}
printf '[data.loans]\\nsource = "table"\\npath = "{DATA}"\\n' >>{CONFIGURATION}
systemctl start p2pfl-node
"""
COLUMNS = "--label repaid --feature income --feature debt --feature region"
COMPARE_EXPORTS = """
import numpy as np, onnxruntime, p2pfl_node, torch

features = p2pfl_node.read_features("model.onnx", "new.csv")
(from_onnx,) = onnxruntime.InferenceSession("model.onnx").run(None, {"features": features})
from_torch = torch.export.load("model.pt2").module()(torch.tensor(features)).detach()
predicted = np.loadtxt("scored.csv", delimiter=",", skiprows=1, usecols=(-2, -1))
for scores in (torch.tensor(from_onnx), from_torch):
    np.testing.assert_allclose(scores.softmax(1), predicted, atol=1e-4)
"""
NOTEBOOK = """
import sys, tomllib
from p2pfl_node import Node

node = Node()
draft = node.draft("faster", data="loans", label="repaid", feature=["debt"], all_sites=True, yes=True)
settings = tomllib.loads(draft.read_text())
settings["rounds"]["last"] = 4
settings["training"]["learning_rate"] *= 2
node.propose(settings)
assert list(node.watch("faster"))
assert {"risk", "faster"} <= {row["study"] for row in node.studies() if row["accuracy"]}
assert (node.report("faster", "faster") / "report.html").exists()
assert node.export("faster", "faster.pt2", format="torch").exists()
assert "repaid_predicted" in node.predict("faster", "new.csv", "faster.csv", threshold=0.3).read_text()
assert "torch" not in sys.modules
"""


def _table(seed, rows=600):
    rng = np.random.default_rng(seed)
    lines = ["income,debt,region,repaid"]
    for _ in range(rows):
        income, debt, noise = rng.normal(size=3)
        region = rng.choice(["north", "south"])
        repaid = "yes" if income - debt + noise > 0 else "no"
        lines.append(f"{50_000 + 9000 * income:.2f},{20 + 4 * debt:.1f},{region},{repaid}")
    return "\n".join(lines)


def _reviewed_digest(site, name):
    review = site.run(f"p2pfl-node study show {name}")
    (digest,) = re.findall(r"--digest (\S+)", review)
    return digest


class Project:
    """The three sites. The analyst works at the first."""

    def __init__(self, guests):
        self.sites = [Machine(guest) for guest in guests]
        self.home = self.sites[0]

    def run(self, script):
        """Run commands as the analyst, and return their output on one line."""
        return " ".join(self.home.run(script, "analyst").split())

    def propose(self, name, options):
        self.run(f"""
p2pfl-node study new {name} --data loans --all-sites --yes {options}
sed -i 's/^last = [0-9]*/last = 8/' {name}.toml
p2pfl-node study propose {name}.toml
""")

    def approve(self, name, options=""):
        for site in self.sites:
            until(lambda site=site: site.attempt(f"p2pfl-node study show {name}").status == 0, "the study", 60)
            site.run(f"p2pfl-node study approve {name} --digest {_reviewed_digest(site, name)} {options}")

    def wait(self, name):
        self.run(f"timeout 400 p2pfl-node study wait {name}")

    def processes(self):
        return [show(site.guest, "MainPID", unit=unit) for site in self.sites for unit in ("p2pfl-node", TRAINER)]


def _install(guest):
    guest.binds = [f"--bind-ro={CACHE / 'repository'}:/mnt"]
    guest.replace()
    guest.run(INSTALL)


def _found_cluster(project):
    hosts = " ".join(f"--host {site.guest.address}" for site in project.sites)
    project.home.run(f"p2pfl-node init cluster {hosts} --accept ask")
    for index, site in enumerate(project.sites):
        archive = project.home.run(f"tar -cz -C cluster/node{index} . | base64 -w0")
        site.run(f"echo {archive} | base64 -d | tar -xz")
        site.write("loans.csv", _table(index))
        site.run(START)
    for site in project.sites:
        until(lambda site=site: site.attempt("p2pfl-node status").status == 0, "a leader", 90)


@pytest.fixture(scope="module")
def project(lab, disks):
    assert len(lab.guests) < 7
    guests = [Guest(number, CACHE / "rootfs", disks / "analyst", 9) for number in (7, 8, 9)]
    for guest in guests:
        guest.plug_in()
    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(_install, guests))
        project = Project(guests)
        _found_cluster(project)
        project.home.write("new.csv", _table(seed=9, rows=50), "analyst")
        processes = project.processes()
        yield project
        assert project.processes() == processes, "the project needs no restart"
    finally:
        for guest in guests:
            guest.power_off()
            guest.unplug()
        sh("rm", "-rf", disks / "analyst")


def test_analyst_lists_the_published_data_but_reads_no_row_and_no_key(project):
    for path in (DATA, f"{PKI}/node.key"):
        project.home.fail(f"cat {path}", "analyst")
    assert "sudo" in project.home.fail("p2pfl-node data publish loans --yes", "analyst")

    for site in project.sites:
        site.run("p2pfl-node data publish loans --yes")
    until(lambda: project.run("p2pfl-node data list --json").count('"income"') == 3, "all descriptions", 60)
    assert "income" in project.run("p2pfl-node data list loans")


def test_proposal_trains_after_roots_approvals(project):
    project.propose("risk", COLUMNS)
    digest = _reviewed_digest(project.home, "risk")
    assert "sudo" in project.home.fail(f"p2pfl-node study approve risk --digest {digest}", "analyst")
    project.sites[1].fail("p2pfl-node study show risk")

    project.approve("risk", "--variants 2")
    project.wait("risk")


def test_proposed_variant_trains_without_another_approval(project):
    project.propose("smaller", "--label repaid --feature income --feature debt")
    project.wait("smaller")
    assert {"risk", "smaller"} <= set(project.run("p2pfl-node study list").split())

    project.run("p2pfl-node model list --study smaller; p2pfl-node study result smaller --out smaller")
    participation = project.run("test -s smaller/report.html; cat smaller/participation.csv")
    assert set(re.findall(r"node\d", participation)) == {"node0", "node1", "node2"}


def test_analysts_exports_and_predictions_agree_and_use_the_global_model(project):
    export = "p2pfl-node model export best --study risk"
    for form, suffix in (("safetensors", "safetensors"), ("torch", "pt2"), ("onnx", "onnx")):
        assert "global model only" in project.run(f"{export} --format {form} --out model.{suffix}")
    assert "sudo" in project.home.fail(f"{export} --format torch --own --out own.pt2", "analyst")
    assert "global model only" in project.run("p2pfl-node model predict best new.csv --study risk --out scored.csv")

    project.home.write("compare.py", COMPARE_EXPORTS, "analyst")
    project.run("ORT_DISABLE_TELEMETRY=1 /usr/lib64/p2pfl-node/bin/python compare.py")


def test_analyst_works_in_the_manuals_notebook_environment(project):
    manual = (ROOT / "docs/operations/rhel.md").read_text()
    # The guests have no package index, so the line with pip is left out.
    (set_up,) = re.findall(r"(?s)python3.11 -m venv ~/notebook\n.*?p2pfl-node\.pth", manual)
    project.run(set_up)
    project.home.write("cells.py", NOTEBOOK, "analyst")
    assert "global model only" in project.run("timeout 400 notebook/bin/python cells.py")

    metrics = "study metrics risk --tensorboard runs"
    assert "rhel.md" in project.home.fail(f"p2pfl-node {metrics}", "analyst")
    advice = project.home.fail(f"notebook/bin/python -m p2pfl_node {metrics}", "analyst")
    assert "notebook/bin/python -m pip install tensorboard" in advice


def test_analyst_exports_trees(project):
    project.propose("trees", f"{COLUMNS} --model trees")
    project.approve("trees")
    project.wait("trees")
    for form in ("lightgbm", "torch"):
        project.run(f"p2pfl-node model export latest --study trees --format {form} --out trees.{form}")


def test_analysts_report_of_an_analysis_has_plots(project):
    project.propose("odds", "--template statistics --label repaid --event yes --term debt --term region")
    project.approve("odds")
    project.wait("odds")
    project.run("p2pfl-node study result odds --out odds; ls odds/report.html odds/*.{pdf,svg,png}")
