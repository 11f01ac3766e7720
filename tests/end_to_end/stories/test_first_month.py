"""Five organizations count a cohort, train, compare five variants, validate externally, and write the report.

No site approves more than three times, and nothing restarts. ``tests/end_to_end/system`` repeats the analyst's part
without root.
"""

import csv
import re
import shlex
import subprocess
import sys
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from appliance.config.config import load
from appliance.demo.cluster import LocalCluster, cli_command
from appliance.demo.cluster_checks import agreed_leader, wait_until
from appliance.demo.survival.patients import generate_patients, write_patients
from appliance.evidence import check
from appliance.sdk.client import NodeApi
from p2pfl_node import Node, OperatorError
from tests.end_to_end.stories.consortium_helpers import _fingerprint
from tests.ports import free_ports

GUIDE = Path(__file__).parents[3] / "docs/guides/proposals-and-variants.md"
SITES = ("north", "south", "uni", "east", "west")
TRAINING_SITES = ("north", "south", "east", "west")
MIN_AGE = 50
COHORT = f"--data patients --from-descriptions --where 'age>={MIN_AGE}' --yes"
ROUNDS = 12


def config(site):
    return Path(site, "node.toml").absolute()


def run(site, command):
    arguments = cli_command(*shlex.split(command), "--config", config(site))
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=300, check=False)
    print(f"{site}$ {command}\n{done.stdout}{done.stderr}")
    assert done.returncode == 0
    return done.stdout


def found_consortium():
    """Create the sites with their own trust anchors, and return each site's number of patients in the cohort."""
    first_port = free_ports(50)
    ports = {site: first_port + 10 * number for number, site in enumerate(SITES)}
    for site in SITES:
        Path(site).mkdir()
        run(site, f"member create {site} --host 127.0.0.1 --mesh-port {ports[site]}")
    member_files = " ".join(f"{site}/{site}.member.json" for site in SITES)
    founding = subprocess.check_output(cli_command("member", "found", "clinics", *member_files.split()), text=True)

    cohort = {}
    for number, site in enumerate(SITES):
        patients = generate_patients(number)
        del patients["months"]
        patients["patient_id"] = np.array([f"{site}-{row}" for row in range(len(patients["age"]))])
        write_patients(patients, Path(site, "patients.csv"))
        cohort[site] = int((patients["age"] >= MIN_AGE).sum())

        data = f"--data patients=table:{site}/patients.csv"
        run(site, f"member join clinics.cluster.json --fingerprint {_fingerprint(founding)} {data}")
        settings = re.sub(r"(?m)^\[operator\].*\n(port = .*\n)?", "", config(site).read_text())
        config(site).write_text(f"{settings}\n[operator]\nport = {ports[site] + 2}\n")
    return cohort


def approve(approvals, study, sites, options=""):
    for site in sites:
        node = Node(config(site))
        wait_until(lambda node=node: study in [row["study"] for row in node.studies()], "the study")
        [digest] = [row["digest"] for row in node.studies() if row["study"] == study]
        run(site, f"study approve {study} --digest {digest} {options}")
        approvals[site] += 1


def propose_training(name, options=""):
    sites = " ".join(f"--site {site}" for site in TRAINING_SITES)
    run("north", f"study new {name} {COHORT} --label death --model trees {sites} {options}")
    file = Path(f"{name}.toml")
    file.write_text(re.sub(r"(?m)^last = \d+", f"last = {ROUNDS}", file.read_text()))
    run("north", f"study propose {file}")


def compare_variants(analyst):
    for feature in ("stage", "therapy", "age"):
        propose_training(f"no-{feature}", f"--exclude {feature}")

    settings = analyst.settings("risk")
    settings["name"] = "faster"
    settings["task"]["options"].setdefault("trees", {})["learning_rate"] = 0.2
    analyst.propose(settings)

    Path("new-patients.csv").write_text("age,stage,therapy\n55,I,new\n80,III,standard\n")
    [notebook] = re.findall(r"^```python\n(.*?)^```", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    exec(notebook, {})  # noqa: S102 - the guide's code, which adds the fifth variant
    with Path("scored.csv").open() as file:
        young, old = csv.DictReader(file)
    assert float(young["death_1"]) < float(old["death_1"])

    names = ("risk", "no-stage", "no-therapy", "no-age", "faster", "shallow")
    for name in names:
        assert list(analyst.watch(name))[-1]["updates"] == len(TRAINING_SITES)
    rows = {row["study"]: row for row in analyst.studies()}
    assert len({rows[name]["held_out"] for name in names}) == 1
    assert rows["no-stage"]["auroc"] < rows["risk"]["auroc"]

    analyst.propose({**settings, "name": "sixth"})
    listed = NodeApi(load(config("north")).state).study("sixth")
    assert listed.view.proposal == "pending"
    analyst.settings("sixth")
    with pytest.raises(OperatorError, match="--digest"):
        analyst.approve("sixth")


@pytest.mark.release
def test_project_needs_three_approvals_at_each_site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cohort = found_consortium()
    monkeypatch.setenv("P2PFL_CONFIG", str(config("north")))
    approvals = Counter()

    with LocalCluster.running([config(site) for site in SITES]) as cluster:
        wait_until(lambda: agreed_leader(cluster), "a leader")
        analyst = Node()
        for site in SITES:
            run(site, "data publish patients --yes")
        listing = run("north", "data list patients")
        assert all(word in listing for word in (*SITES, "stage", "III"))
        assert "north-1" not in listing

        run("north", f"study new cohort {COHORT} --template statistics --count --all-sites")
        run("north", "study propose cohort.toml")
        approve(approvals, "cohort", SITES)
        run("north", "study wait cohort")
        assert str(sum(cohort.values())) in run("north", "study result cohort")

        propose_training("risk")
        run("north", "study show risk")
        approve(approvals, "risk", TRAINING_SITES, "--variants 5 --note 'Ethics vote 114'")
        compare_variants(analyst)
        run("north", "study list")
        assert "Ethics vote 114" in run("south", "study show risk")

        run("north", "study new external --evaluate faster --all-sites")
        run("north", "study propose external.toml")
        approve(approvals, "external", SITES)
        run("north", "study wait external")
        evaluated = {row["site"]: row["held_out"] for row in analyst.site_results("external", "best")}
        assert evaluated["uni"] == cohort["uni"]
        report = analyst.report("external", "external-report")
        assert "uni" in (report / "report.html").read_text()

        run("south", "study approve risk --variants 0")
        run("south", "evidence risk")
        assert all(node.is_running for node in cluster.nodes)

    assert max(approvals.values()) == 3
    assert all(len(list(Path(site, "approved").glob("?" * 64))) == approvals[site] for site in SITES)

    audit = [sys.executable, check.__file__, "risk-evidence.json", "clinics.cluster.json"]
    lines = subprocess.check_output(audit, text=True).splitlines()
    assert sum("Ethics vote 114" in line and "variants" in line for line in lines) == len(TRAINING_SITES)
    assert sum("south" in line and "withdraws" in line for line in lines) == 1
