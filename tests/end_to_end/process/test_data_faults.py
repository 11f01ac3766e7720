"""A fault in one hospital's table is the only warning that this hospital sees, and correct tables cause none."""

import contextlib
import csv
import re
import runpy
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from appliance.cli.main import main
from appliance.protocol.settings import Data
from appliance.study_setup.study_file import load_study, render_study
from tests.end_to_end.process.bundle_cluster import BundleCluster
from tests.end_to_end.process.waiting import until

pytestmark = pytest.mark.timeout(400)

EXAMPLE = Path(__file__).parents[3] / "examples/hospital_tables.py"
HOSPITALS = {"node0": "cleveland", "node1": "budapest", "node2": "switzerland"}
AUTHOR, FAULTY, OTHER = HOSPITALS
FAULTS = ("clean", "swapped", "recoded", "unit", "dropped")
# Switzerland lacks most values of the two excluded columns, which is a finding of its own.
OPTIONS = "--label disease --model trees --exclude cholesterol --exclude high_blood_sugar --all-sites --yes"


def write_with_fault(source, fault):
    rows = list(csv.DictReader(source.read_text().splitlines()))
    for row in rows:
        if fault == "swapped":
            row["sex"] = {"male": "female", "female": "male"}[row["sex"]]
        elif fault == "recoded":
            row["sex"] = row["sex"][0]
        elif fault == "unit" and row["blood_pressure"]:
            row["blood_pressure"] = round(float(row["blood_pressure"]) / 7.5, 1)  # kPa instead of mmHg
        elif fault == "dropped":
            del row["max_heart_rate"]

    path = source.with_stem(fault)
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)
    return path


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three hospitals, with a dataset for each fault."""
    folder = tmp_path_factory.mktemp("faults")
    with contextlib.chdir(folder), mock.patch("sys.argv", [EXAMPLE.name]):
        runpy.run_path(str(EXAMPLE))

    with contextlib.closing(BundleCluster(folder, len(HOSPITALS), accept_code=False)) as cluster:
        for site, node in cluster.nodes.items():
            table = folder / HOSPITALS[site] / "patients.csv"
            data = {}
            for fault in FAULTS:
                path = write_with_fault(table, fault) if site == FAULTY else table
                data[fault] = Data("table", path, id="patient")
            node.reconfigure(data=data, studies=replace(node.config.studies, accept="ask"))
        cluster.start()
        cluster.wait_leader()
        yield cluster


@pytest.fixture
def run(cluster, tmp_path, monkeypatch, caplog):
    """A function that runs a command at a site, and returns its warnings and errors, including the logged ones."""
    monkeypatch.chdir(tmp_path)

    def run(site, command):
        caplog.clear()
        arguments = [*command.split(), "--config", str(cluster[site].config_path)]
        result = CliRunner().invoke(main, arguments, catch_exceptions=False)
        printed = re.findall(r"(?:warning|error):.*(?:\n  (?!.*warning:).*)*", result.output, re.IGNORECASE)
        assert printed or result.exit_code == 0, result.output
        return printed + [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]

    yield run
    run(AUTHOR, "study delete risk --yes")
    until(lambda: not any(problems(cluster, site) for site in HOSPITALS), "the study's problems end")
    until(lambda: not any(node.api.studies() for node in cluster.running), "all sites have deleted the study")


def problems(cluster, site):
    """Return the problems that ``status`` and the console show at a site, and that concern a study or data."""
    return [each for each in cluster[site].api.status().problems if each.study or each.kind == "fault-data"]


def draft(run, fault, source):
    """Write a short study, and return the warnings of ``study new``."""
    command = f"study new risk --data {fault} {OPTIONS}"
    if source == "descriptions":
        command += " --from-descriptions"
    warnings = run(AUTHOR, command)

    study = load_study(Path("risk.toml"))
    rounds = replace(study.rounds, last=5, patience=None)
    Path("risk.toml").write_text(render_study(replace(study, rounds=rounds)))
    return warnings


def publish(cluster, run, fault):
    for site in HOSPITALS:
        assert not run(site, f"data publish {fault} --yes")

    api = cluster[AUTHOR].api
    until(lambda: all(fault in answer.datasets for answer in api.datasets()), "the author has all descriptions")


def start(cluster, run):
    """Check, start and approve the study. Return the faulty site's warnings by command."""
    seen = {"check": run(FAULTY, "check risk.toml")}
    assert not run(AUTHOR, "study start risk.toml")
    until(lambda: all("risk" in node.api.status().readiness for node in cluster.running), "all sites have the study")

    seen["approve"] = run(FAULTY, "study approve risk")
    assert not run(OTHER, "study approve risk")
    return seen


CASES = [
    ("clean", "descriptions", "", []),
    ("swapped", "descriptions", "sex", ["status"]),
    ("unit", "descriptions", "blood_pressure", ["status"]),
    ("recoded", "table", "sex", ["check", "approve"]),
    ("clean", "table", "", []),
    ("swapped", "table", "sex", ["status"]),
    ("unit", "table", "blood_pressure", ["status"]),
    ("recoded", "descriptions", "sex", ["draft", "status"]),
    ("dropped", "descriptions", "max_heart_rate", ["draft"]),
]


@pytest.mark.release
@pytest.mark.parametrize(("fault", "source", "column", "places"), CASES)
def test_fault_is_the_only_warning(cluster, run, fault, source, column, places):
    if source == "descriptions":
        publish(cluster, run, fault)
    seen = {"draft": draft(run, fault, source)}
    seen |= start(cluster, run)

    for site in HOSPITALS:
        cluster.wait_state("risk", "finished", site)
    if "status" in places:
        until(lambda: problems(cluster, FAULTY), "the site has compared its data")
    seen["status"] = [problem.what for problem in problems(cluster, FAULTY)]

    assert [place for place, warnings in seen.items() for _ in warnings] == places, seen
    assert all(column in seen[place][0] for place in places), seen
    assert all(text.count("other sites") == 1 for text in seen["status"])  # one problem holds all findings
    assert not problems(cluster, AUTHOR) + problems(cluster, OTHER)


@pytest.mark.release
def test_missing_required_column_is_the_only_warning(cluster, run):
    assert not draft(run, "dropped", "table")

    for [warning] in start(cluster, run).values():
        assert "max_heart_rate" in warning
    until(lambda: problems(cluster, FAULTY), "the site reports the problem")
    assert [problem.kind for problem in problems(cluster, FAULTY)] == ["missing-column"]
