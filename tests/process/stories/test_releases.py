"""State stored by each released version loads completely, and training resumes from it.

There are two clusters per release: ``clean`` was shut down, and ``killed`` got SIGKILL while an update was pending.
"""

import csv
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from appliance.common.ids import compute_digest
from appliance.config.config import load
from appliance.evidence import check
from appliance.trainer.personalization.ensemble import PersonalizedModel
from appliance.trainer.personalization.store import LocalModelStore
from appliance.trainer.tabular.predict import predict
from tests.ports import free_ports
from tests.process.waiting import until
from tests.releases.stored import PORTS, RELEASES, Cluster, unpack

UNCHANGED = ("version", "round", "digest", "base", "updates", "samples", "rolled_back_to")
ENDS_WITHIN_S = 60.0


@pytest.fixture(params=[(release, name) for release in RELEASES for name in ("clean", "killed")], ids="-".join)
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    release, name = request.param
    unpack(release, tmp_path)
    stored = Cluster(tmp_path / name)
    shutil.copytree(
        stored.folder / "node1/state", stored.folder / "state-before", ignore=shutil.ignore_patterns("*.sock")
    )
    stored.move_ports(free_ports(PORTS))
    process = stored.start(tmp_path / "log")
    try:
        until(lambda: process.poll() is not None or stored.has_leader(), "a leader", within_s=90)
        yield stored
        process.terminate()
        assert process.wait(ENDS_WITHIN_S) == 0
    finally:
        process.kill()
        print((tmp_path / "log").read_text()[-5000:])  # shown if the test fails


def test_state_stored_by_release_loads_and_training_resumes(cluster: Cluster) -> None:
    studies = cluster.studies()
    for study in json.loads(cluster.folder.with_suffix(".json").read_text())["studies"]:
        current = studies[study["name"]]
        assert current["digest"] == study["digest"]
        assert current["view"]["state"] == study["state"]
        assert approving_sites(current["view"]) == approving_sites(study)
        assert (current["view"]["epsilon"] or 0) >= (study["epsilon"] or 0), "the spent epsilon must never decrease"
        models = cluster.lineage(study["name"])
        for before, after in zip(study["lineage"], models, strict=False):
            assert {key: after[key] for key in UNCHANGED} == {key: before[key] for key in UNCHANGED}
            # A model may have been evaluated since, and later releases may report more metrics.
            assert (before["metrics"] or {}).items() <= (after["metrics"] or {}).items()
        assert len(models) >= len(study["lineage"])

    exported = cluster.folder / "exported"
    for stored_file in exported.glob("*.safetensors"):
        study_name, version = stored_file.stem.rsplit("-", 1)
        regenerated = cluster.folder / f"again-{stored_file.name}"
        cluster.call("model", "export", version, "--study", study_name, "--out", regenerated)
        assert regenerated.read_bytes() == stored_file.read_bytes()
    is_signed = (exported / "check.py").exists()
    for stored_file in exported.glob("*.csv"):
        study_name, version = stored_file.name.partition(".")[0].rsplit("-", 1)
        regenerated = cluster.folder / f"again-{stored_file.name}"
        # 0.1 had no personalized models, and so no such option.
        common = ["--common"] if is_signed and ".own" not in stored_file.suffixes else []
        table = cluster.folder / "node1/loans.csv"
        output = cluster.call("model", "predict", version, table, "--study", study_name, "--out", regenerated, *common)
        if ".own" in stored_file.suffixes:
            record = LocalModelStore(cluster.folder / "node1/state/trainer").get(study_name)
            assert "global model only" in output or not record.is_outdated, "old weights must be refitted before use"
            predict_with_stored_ensemble(cluster, study_name, version, table, regenerated)
        # The last bits of a float32 result depend on the processor.
        expected = [
            cell if isinstance(cell, str) else pytest.approx(cell, rel=1e-5, abs=1e-5) for cell in cells(stored_file)
        ]
        assert cells(regenerated) == expected, stored_file.name

    crls = re.findall(
        rb"-----BEGIN X509 CRL.*?END X509 CRL-----", (cluster.folder / "node1/state/trust.pem").read_bytes(), re.DOTALL
    )
    assert any(len(x509.load_pem_x509_crl(each)) for each in crls), "the revoked certificate stays revoked"

    trained = len(cluster.lineage("loans-on"))
    until(lambda: len(cluster.lineage("loans-on")) >= trained + 2, "two more models", within_s=240, every_s=1)
    sites = len(list(cluster.folder.glob("*/node.toml")))
    assert {each["updates"] for each in cluster.lineage("loans-on")[trained:]} == {sites}, "from all sites"
    if is_signed:
        check_evidence_with_both_scripts(cluster)
    else:
        check_unsigned_versions_are_reported(cluster, trained)
    assert not list(cluster.folder.rglob("*.unreadable*")), "all stored files must be readable"


def predict_with_stored_ensemble(cluster: Cluster, study: str, version: str, table: Path, out: Path) -> None:
    """Predict with the local model and the ensemble weights as the release stored them."""
    store = LocalModelStore(cluster.folder / "state-before/trainer")
    record, model = store.get(study), (cluster.folder / f"exported/{study}-{version}.safetensors").read_bytes()
    assert record.is_outdated
    ensemble = PersonalizedModel(store.get_model(record), record.kind, record.parts[compute_digest(model)])
    data = load(cluster.folder / "node1/node.toml").data[record.study.task.data]
    predict(record.study.task.options, model, table, out, data, personalized=ensemble)


def check_evidence_with_both_scripts(cluster: Cluster) -> None:
    """The auditor's script of each release accepts the evidence that the other one writes."""
    stored = list(cluster.folder.glob("exported/*-evidence.json"))
    assert stored
    for stored_file in stored:
        regenerated = cluster.folder / f"again-{stored_file.name}"
        cluster.call("evidence", stored_file.name.removesuffix("-evidence.json"), "--out", regenerated)
        for script, file in ((Path(check.__file__), stored_file), (stored_file.with_name("check.py"), regenerated)):
            command = [sys.executable, str(script), str(file), str(cluster.folder / "ca/ca.pem")]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            assert result.returncode == 0, result.stdout + result.stderr
            assert "UNSIGNED" not in result.stdout


def check_unsigned_versions_are_reported(cluster: Cluster, trained: int) -> None:
    evidence = cluster.call("evidence", "loans-on", "--out", cluster.folder / "evidence.json")
    unsigned = re.search(r"UNSIGNED, .*: (\d+) versions, decisions of 3 sites", evidence)
    assert unsigned is not None
    assert 0 < int(unsigned[1]) <= trained
    assert re.search(r"versions 0 to \d+, the last committed", evidence)


def cells(table: Path) -> list[str | float]:
    """Return all cells of a CSV file; those without quotes as numbers."""
    with table.open(newline="") as file:
        return [cell for row in csv.reader(file, quoting=csv.QUOTE_NONNUMERIC) for cell in row]


def approving_sites(view: dict[str, Any]) -> list[str]:
    return sorted(site for site, site_view in view["sites"].items() if "approved" not in site_view["reason"])
