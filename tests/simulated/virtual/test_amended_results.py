"""The results and the evidence of an amended study show one run."""

import json

import pytest

from appliance.cli.model.lineage_table import format_lineage
from appliance.evidence import check
from appliance.protocol.metrics import LOSS
from appliance.protocol.settings import Privacy
from appliance.sdk.comparisons import compare_versions
from appliance.sdk.methods.builder import describe_methods
from appliance.sdk.tracking.results import study_results
from tests.simulated.virtual.amending import amend, state_at, withdraw
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import read_evidence, start
from tests.simulated.virtual.table_studies import CONSENSUS, prepare_sites, slow_ticks, study

FIRST_SITES = ("node0", "node1", "node2")
LATER_SITES = ("node1", "node2", "node3")


async def finish(cluster, rounds):
    def has_finished():
        state = state_at(cluster, "node1", "s")
        return state.state == "finished" and state.trained_rounds == rounds

    await cluster.until(lambda: "s" in cluster["node1"]._core.studies.by_name and has_finished(), within_s=300)
    await cluster.run(2)


async def run_amended_study(cluster, privacy):
    """Train two rounds, and after the end three more, in which node3 replaces node0."""
    prepare_sites(cluster)
    cluster.start()
    await cluster.wait_for_leader()
    await cluster.run(1)
    await start(cluster, "node0", study("s", "network", 2, privacy=privacy))
    await finish(cluster, rounds=2)
    assert cluster["node1"].finished_studies().views["s"].view.revision == 1

    cluster.kill("node3")
    await withdraw(cluster, "node1", await amend(cluster, "node1", "s", last=9, sites=LATER_SITES))
    cluster.start("node3")
    await amend(cluster, "node1", "s", last=5, sites=LATER_SITES)
    await finish(cluster, rounds=5)


def verify_evidence(folder, content):
    file = folder / "evidence.json"
    file.write_bytes(content)
    root = check.RootOfTrust([[*FIRST_SITES, "node3"]])
    return check.check(file, folder / "c/node0/tls/ca.pem", [], root=root)


@pytest.mark.ci_cases("pooled")
@pytest.mark.parametrize("metrics", ["pooled", "shared"])
@on_virtual_time
async def test_extended_study_with_other_sites_is_one_run(tmp_path, metrics):
    options = {"site_metrics": "shared"} if metrics == "shared" else {}
    with slow_ticks():
        async with running(tmp_path, nodes=4, start=False, consensus=CONSENSUS) as cluster:
            await run_amended_study(cluster, Privacy("sum", sites=FIRST_SITES, **options))
            node = cluster["node0"]
            (details,) = node.studies()
            lineage = node.lineage(study="s")
            summary = node.summary("s")
            evidence = await read_evidence(cluster, "node0", "s")

    view = details.view
    assert [(entry.study_round, entry.revision) for entry in lineage[2:]] == [(1, 1), (2, 1), (3, 2), (4, 2), (5, 2)]
    assert [lineage[2].study_digest, lineage[-1].study_digest] == [details.study.first_digest, details.digest]
    assert "revision" in next(format_lineage(lineage, LOSS, None))
    assert [result.values["revision"] for result in study_results(lineage, by_site=False)][3:5] == [1, 2]

    rounds = {site: (each.present, each.rounds) for site, each in view.participation.items()}
    assert rounds == {"node0": (2, 2), "node1": (5, 5), "node2": (5, 5), "node3": (3, 3)}
    assert view.data.amended_at == {3: 2}
    assert "Revision 2" in compare_versions(view, [lineage[2], lineage[-1]])
    assert not view.data.validation_changes
    assert "revision 2" in view.data.selection_warning
    assert view.data.selection_warning in summary.notes
    if metrics == "shared":
        assert sum(result.share for result in view.site_results.values()) == pytest.approx(1)
        assert view.site_results["node0"].metrics is None

    methods = dict(describe_methods(details).model)
    assert "node0" in methods["Revision 1"]
    assert "node3" in methods["Revision 2"]
    assert [tuple(revision.trained_sites) for revision in details.revisions] == [FIRST_SITES, LATER_SITES]

    lines = verify_evidence(tmp_path, evidence)
    first, second = [line for line in lines if line.startswith("verified: revision")]
    assert (details.study.first_digest in first, details.digest in second) == (True, True)
    assert "participation: node3 trained in 3 of 3 rounds" in lines
    assert sum("without effect" in line for line in lines) == 1
    with pytest.raises(check.VerificationError):
        verify_evidence(tmp_path, json.dumps({**json.loads(evidence), "amendments": []}).encode())
