"""State stored by each released version loads completely, and training resumes from it.

There are two clusters per release: ``clean`` was shut down, and ``killed`` got SIGKILL while an update was pending.
"""

import contextlib
import csv
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cryptography import x509

from appliance.config.config import load
from appliance.evidence import check
from appliance.protocol.versioning import PROTOCOL_VERSION
from appliance.trainer.privacy.ledger import Ledger
from appliance.trainer.privacy.ledger_entry import read_entries
from tests.archives import DATA_FILTER
from tests.compatibility.releases.replay import replay
from tests.compatibility.releases.stored import (
    CONSORTIA,
    HERE,
    HOLDERS,
    LATE_HOLDERS,
    MEMBERS,
    NODES,
    PORTS,
    RELEASES,
    SCRIPT_ROUNDS,
    THRESHOLD,
    Cluster,
    Consortium,
    unpack,
)
from tests.end_to_end.process.waiting import until
from tests.end_to_end.stories import HIDDEN_LIBRARIES
from tests.ports import free_ports

UNCHANGED = ("version", "round", "digest", "base", "updates", "samples", "rolled_back_to")
ENDS_WITHIN_S = 60.0
CLAIMS_SUMMARY = """name = "holders"
privacy = { exchange = "sum" }
[task]
kind = "analysis"
name = "statistics"
data = "claims"
options = { numbers = ["amount"], per_person = { id = "claim" }, analyses = [{ method = "summary" }] }
"""


@pytest.fixture(params=[(release, name) for release in RELEASES for name in ("clean", "killed")], ids="-".join)
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    release, name = request.param
    unpack(release, tmp_path)
    with running(tmp_path / name) as stored:
        yield stored


@contextlib.contextmanager
def running(folder: Path) -> Iterator[Cluster]:
    log = folder.with_name("log")
    stored = Cluster(folder)
    stored.move_ports(free_ports(PORTS))
    process = stored.start(log)
    try:
        until(lambda: process.poll() is not None or stored.has_leader(), "a leader", within_s=90)
        yield stored
        process.terminate()
        assert process.wait(ENDS_WITHIN_S) == 0
    finally:
        process.kill()
        print(log.read_text()[-5000:])  # shown if the test fails


@pytest.mark.release
def test_state_stored_by_release_loads_and_training_resumes(cluster: Cluster) -> None:
    studies = cluster.studies()
    for study in json.loads(cluster.folder.with_suffix(".json").read_text())["studies"]:
        current = studies[study["name"]]
        assert current["digest"] == study["digest"]
        assert current["view"]["state"] == study["state"]
        assert approving_sites(current["view"]) == approving_sites(study)
        assert (current["view"]["epsilon"] or 0) >= (study["epsilon"] or 0), "the spent epsilon must never decrease"
        check_lineage(study["lineage"], cluster.lineage(study["name"]))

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
        cluster.call("model", "predict", version, table, "--study", study_name, "--out", regenerated, *common)
        check_predictions(stored_file, regenerated)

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


@pytest.mark.release
@pytest.mark.parametrize("name", ["sum-1", "upgraded", "sum-7"])
def test_cluster_that_was_upgraded_or_killed_with_a_committed_sum_trains_on(name: str, tmp_path: Path) -> None:
    shutil.unpack_archive(HERE / "upgraded/6cb9b9b3.tar.xz", tmp_path, **DATA_FILTER)
    studies = replay(tmp_path / name / "node1/state")
    stored = [model.digest for model in studies.by_name["loans-on"].lineage.models]

    with running(tmp_path / name) as cluster:
        until(lambda: len(cluster.lineage("loans-on")) >= len(stored) + 2, "two more models", within_s=240, every_s=1)
        models = cluster.lineage("loans-on")
        assert [model["digest"] for model in models[: len(stored)]] == stored
        assert {model["updates"] for model in models[len(stored) :]} == {len(MEMBERS)}
        assert "UNSIGNED" not in cluster.call("evidence", "loans-on", "--out", tmp_path / "evidence.json")


@pytest.mark.ci_cases("6cb9b9b3")
@pytest.mark.parametrize("archive", CONSORTIA, ids=lambda file: file.name.partition(".")[0])
def test_consortium_stored_by_release_loads_and_its_backup_restores(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(HIDDEN_LIBRARIES), prepend=":")
    shutil.unpack_archive(archive, tmp_path, **DATA_FILTER)
    cluster, exported, again = Consortium(tmp_path), tmp_path / "exported", tmp_path / "again"
    expected = json.loads((tmp_path / "expected.json").read_text())
    cluster.call("restore", tmp_path / "node3.zip", node="node3")
    is_from_0_5_on = "proposed" in expected
    is_from_0_6_on = "paused" in expected
    is_from_0_7_on = "federated" in expected
    is_from_0_8_on = "personal" in expected
    if is_from_0_5_on:
        cluster.add_visits("node2", first_patient=2000)

    def train() -> None:
        count = len(cluster.lineage("running")) + 1
        until(
            lambda: any(each["updates"] == len(MEMBERS) for each in cluster.lineage("running")[count:]),
            "a model from all sites",
            within_s=240,
            every_s=1,
        )

    with cluster.running(tmp_path / "log"):
        until(cluster.has_leader, "a leader", within_s=90)
        if is_from_0_8_on:  # the upgrade ends the private script, so it waits for an operator
            until(lambda: cluster.run("member", "finalize").returncode == 0, "the upgrade", within_s=120, every_s=1)
            expected["private-script"]["state"] = "finished"
        train()
        if is_from_0_5_on:
            wait_until_new_rows_train(cluster, expected["running"])
        assert {cluster.get("/v1/status", node)["protocol"] for node in MEMBERS} == {PROTOCOL_VERSION}

        contents = cluster.contents()
        cluster.call("study", "stop", "running")  # its rounds would slow down the remaining steps
        cluster.export(again)
        if (tmp_path / "archived.toml").exists():
            cluster.call("study", "result", "archived", "--out", again / "report")

        if is_from_0_5_on:
            check_decisions(expected, contents)
            check_changed_tables(expected["running"], contents["running"])
            check_description_is_shared(cluster)
            check_one_variant_is_left(cluster)
            check_proposal_runs(cluster, expected["proposed"]["digest"])
            check_private_trees_count_against_budget(cluster, expected)
        if is_from_0_6_on:
            check_paused_round_finishes(cluster, expected["paused"])
            check_declared_identifiers_apply(cluster)
            check_analysis_of_persons(cluster, again / "persons")
            check_threshold_decides(again / "alarm.csv")
        if is_from_0_7_on:
            check_paused_network_finishes(cluster, expected["network"])
            check_script_continues_with_kept_state(cluster, expected["federated"])
        if is_from_0_8_on:
            check_private_script_keeps_its_model_and_spending(cluster, expected["private-script"])
            check_sweep_approves_a_variant(cluster)

    for name, study in expected.items():
        assert (contents[name]["digest"], contents[name]["state"]) == (study["digest"], study["state"])
        check_lineage(study["lineage"], contents[name]["lineage"])
    for before, after in zip(expected["risk"]["lineage"], contents["risk"]["lineage"], strict=True):
        assert all(result.items() <= after["sites"][site].items() for site, result in before["sites"].items())
    for file in (*exported.glob("*.safetensors"), *exported.glob("*/*.csv"), *exported.glob("code/*")):
        stored = file.read_bytes()
        if file.name == "survival.csv":  # a survival of 1 at time 0 gives these counts, so they are no longer hidden
            stored = stored.replace(b'"<10","<10",1.0,', b"0,0,1.0,")
        assert (again / file.relative_to(exported)).read_bytes() == stored, file.name
    for file in exported.glob("*.csv"):
        check_predictions(file, again / file.name)
    for file in exported.glob("*-evidence.json"):
        check_with_both_scripts(file, again / file.name, cluster.file)
    check_analysis_is_recomputed(cluster, "paper")
    assert not list(tmp_path.rglob("*.unreadable*")), "all stored files must be readable"


def check_decisions(stored: dict[str, Any], current: dict[str, Any]) -> None:
    assert current["trees"]["terms"]["node1"] == {"note": "Ethics vote 7", "variants": 2, "variants_used": 1}
    assert current["proposed"]["proposal"] == "pending"
    for name, study in stored.items():
        for key in ("terms", "variant_sites", "proposal"):
            assert current[name][key] == study[key], f"{key} of {name}"


def wait_until_new_rows_train(cluster: Consortium, stored: dict[str, Any]) -> None:
    """The first model after the restart may consist of stored updates, which lack the new rows."""
    samples_before = max(model["samples"] for model in stored["lineage"])
    until(
        lambda: any(model["samples"] > samples_before for model in cluster.lineage("running")),
        "a model from the changed table",
        within_s=240,
        every_s=1,
    )


def check_changed_tables(stored: dict[str, Any], current: dict[str, Any]) -> None:
    """The release recorded one change each at node0 and node2. Only the table of node2 has changed again."""
    sites = current["data"]["sites"]
    assert {name: site["changes"] for name, site in sites.items()} == {"node0": 1, "node2": 2}
    assert stored["data"]["sites"]["node0"].items() <= sites["node0"].items()
    assert set(stored["data"]["validation_changes"]) <= set(current["data"]["validation_changes"])


def check_description_is_shared(cluster: Consortium) -> None:
    stored = json.loads((cluster.folder / "descriptions.json").read_text())
    assert until(cluster.descriptions, "node1 has the description of node0", within_s=60) == stored


def check_one_variant_is_left(cluster: Consortium) -> None:
    cluster.propose_variant("second-variant")
    wait_until_finished(cluster, "second-variant")
    assert cluster.lineage("second-variant")[-1]["updates"] == 3

    cluster.propose_variant("third-variant")
    assert study_view(cluster, "third-variant")["proposal"] == "pending"


def check_proposal_runs(cluster: Consortium, digest: str) -> None:
    cluster.call("study", "approve", "proposed", "--digest", digest)
    wait_until_finished(cluster, "proposed")
    assert study_view(cluster, "proposed")["metrics"]


def check_private_trees_count_against_budget(cluster: Consortium, stored: dict[str, Any]) -> None:
    """Each of the two private studies has epsilon 8, so a budget of 9 is exceeded only if the trees count too."""
    config = load(cluster.folder / "node1/node.toml")
    limited = msgspec.structs.replace(config.data["visits"], epsilon=9.0)
    ledger = Ledger(config.state / "trainer/privacy", "visits", {"visits": limited})
    assert not ledger.get(stored["private-trees"]["digest"]).is_unused

    network = stored["private"]["digest"]
    assert ledger.limit_violation(network, ledger.get(network))


def check_paused_round_finishes(cluster: Consortium, stored: dict[str, Any]) -> None:
    """node1 has a checkpoint. node0 and node2 have finished updates, and node2 has got more rows since."""
    log = cluster.folder / "log"
    log_offset = log.stat().st_size
    cluster.call("study", "resume", "paused")
    wait_until_finished(cluster, "paused")

    statistics = stored["lineage"][-1]
    trained = cluster.lineage("paused")[-1]
    assert (trained["base"], trained["updates"]) == (statistics["digest"], len(MEMBERS))
    assert trained["samples"] == statistics["samples"], "node2 must send its stored update, and not train again"
    assert log.read_bytes()[log_offset:].count(b"from its checkpoint") == 1


def check_declared_identifiers_apply(cluster: Consortium) -> None:
    """The study would keep each claim. Only the sites' declarations reduce the claims to one for each holder."""
    file = cluster.folder / "holders.toml"
    file.write_text(CLAIMS_SUMMARY)
    cluster.call("study", "start", file)
    wait_until_finished(cluster, "holders")

    summary = cluster.get("/v1/studies/holders/result")["tables"]["summary"]["columns"]
    assert summary["count"][0] == sum(HOLDERS.values()) + len(LATE_HOLDERS)


def check_analysis_of_persons(cluster: Consortium, report: Path) -> None:
    """Each site had two visits for each of its 150 patients."""
    tables = json.loads((report / "result.json").read_text())["tables"]
    summary = tables["summary"]["columns"]
    assert summary["count"][0] == 150 * len(MEMBERS)
    assert "other" in summary["level"]

    stored_tables = json.loads((cluster.folder / "exported/persons/result.json").read_text())["tables"]
    for name in ("logistic", "cox"):
        stored = stored_tables[name]["details"]["c_index_validated"]
        assert tables[name]["details"]["c_index_validated"] == stored
    check_analysis_is_recomputed(cluster, "persons")


def check_analysis_is_recomputed(cluster: Consortium, name: str) -> None:
    evidence = cluster.folder / f"exported/{name}-evidence.json"
    cluster.call("evidence", "--recompute", evidence, "--trust", cluster.file)


def check_threshold_decides(predictions: Path) -> None:
    with predictions.open(newline="") as file:
        rows = list(csv.DictReader(file))

    for row in rows:
        is_event = float(row["died_yes"]) >= THRESHOLD
        assert (row["died_predicted"] == "yes") == is_event
    assert any(THRESHOLD <= float(row["died_yes"]) < 0.5 for row in rows), "the default must decide otherwise"


def check_paused_network_finishes(cluster: Consortium, stored: dict[str, Any]) -> None:
    cluster.call("study", "resume", "network")
    wait_until_finished(cluster, "network")

    trained = cluster.lineage("network")[len(stored["lineage"])]
    assert (trained["base"], trained["updates"]) == (stored["lineage"][-1]["digest"], len(MEMBERS))


def check_script_continues_with_kept_state(cluster: Consortium, stored: dict[str, Any]) -> None:
    """The release has trained the first round, so a script that starts with new objects reports one step too few."""
    assert stored["lineage"][-1]["study_round"] == 1
    cluster.call("study", "resume", "federated")
    wait_until_finished(cluster, "federated")

    uninterrupted = {
        "steps": SCRIPT_ROUNDS,
        "moment": 1 - 0.9**SCRIPT_ROUNDS,  # Adam's moving average of gradients that are all 1
        "rate": 0.5 * 0.5**SCRIPT_ROUNDS,
        "scheduled": SCRIPT_ROUNDS,
    }
    final = cluster.lineage("federated")[-1]
    assert final["updates"] == len(NODES)
    assert final["metrics"]["own"] == pytest.approx(uninterrupted, rel=1e-3)


def check_private_script_keeps_its_model_and_spending(cluster: Consortium, stored: dict[str, Any]) -> None:
    final = cluster.lineage("private-script")[-1]
    assert (final["digest"], final["epsilon"]) == (stored["lineage"][-1]["digest"], stored["lineage"][-1]["epsilon"])
    assert final["guarantee"]["units"] == {node: ["row"] for node in NODES}  # although the sites declare an id

    entries = read_entries(cluster.folder / "node0/state/trainer/privacy/visits.json")
    spent = entries[stored["digest"]].spent
    assert (spent.plan.unit, spent.rounds > 0) == ("row", True)


def check_sweep_approves_a_variant(cluster: Consortium) -> None:
    """The tables of node0 and node2 have changed, which has ended their approvals."""
    with contextlib.chdir(cluster.folder):
        cluster.call("study", "new", "swept", "--from", "personal.toml", "--yes", "--", "--lr", "0.2")
        cluster.call("study", "propose", "swept.toml")
    until(lambda: "node1" in study_view(cluster, "swept")["variant_sites"], "node1 approves", within_s=60)


def study_view(cluster: Consortium, name: str) -> dict[str, Any]:
    [study] = cluster.get(f"/v1/studies?study={name}")
    return study["view"]


def wait_until_finished(cluster: Consortium, name: str) -> None:
    until(lambda: study_view(cluster, name)["state"] == "finished", f"{name} finishes", within_s=240, every_s=0.5)


def check_lineage(stored: list[dict[str, Any]], models: list[dict[str, Any]]) -> None:
    for before, after in zip(stored, models[: len(stored)], strict=True):
        assert {key: after[key] for key in UNCHANGED} == {key: before[key] for key in UNCHANGED}
        if before.get("epsilon") is not None:
            assert after["epsilon"] == pytest.approx(before["epsilon"])
        # A model may have been evaluated since, and later releases may report more metrics.
        assert (before["metrics"] or {}).items() <= (after["metrics"] or {}).items()


def check_predictions(stored: Path, regenerated: Path) -> None:
    # The last bits of a float32 result depend on the processor.
    expected = [cell if isinstance(cell, str) else pytest.approx(cell, rel=1e-5, abs=1e-5) for cell in cells(stored)]
    assert cells(regenerated) == expected, stored.name


def check_evidence_with_both_scripts(cluster: Cluster) -> None:
    """The auditor's script of each release accepts the evidence that the other one writes."""
    stored = list(cluster.folder.glob("exported/*-evidence.json"))
    assert stored
    for stored_file in stored:
        regenerated = cluster.folder / f"again-{stored_file.name}"
        cluster.call("evidence", stored_file.name.removesuffix("-evidence.json"), "--out", regenerated)
        check_with_both_scripts(stored_file, regenerated, cluster.folder / "ca/ca.pem")


def check_with_both_scripts(stored: Path, regenerated: Path, root_of_trust: Path) -> None:
    report = check.check(stored, root_of_trust, models=[])
    assert "UNSIGNED" not in "\n".join(report)

    command = [sys.executable, str(stored.with_name("check.py")), str(regenerated), str(root_of_trust)]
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
