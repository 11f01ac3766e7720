"""A change of a site's data is committed before its update, and shows in results, evidence and comparisons."""

import pytest
from msgspec.structs import replace

from appliance.common.ids import start_id
from appliance.evidence import check
from appliance.protocol.data_reports import DataReport, DataState
from appliance.protocol.operator_requests import SetStudyState
from appliance.protocol.settings import Privacy
from appliance.sdk.comparisons import compare_studies, compare_versions
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.data_checks_helpers import OPTIONS, plan, warnings, write_table
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import read_evidence, start, submit_request
from tests.simulated.virtual.studies_helpers import wait_until_finished

pytestmark = pytest.mark.slow
CHANGED = DataState(revision=1, changes=1, validation_changes=1, uses_fallback=True)


async def report_from_round_3(cluster):
    """Make node1's trainer report a change, and return the details of the finished study at node0."""
    await cluster.wait_for_leader()
    trainer = cluster["node1"]._services.trainer
    run = trainer.run

    def run_and_report(assignment):
        result = run(assignment)
        if assignment.order.study_round >= 3 or assignment.order.kind == "judge":
            assignment.data_report = DataReport(state=CHANGED, added=777)
        return result

    trainer.run = run_and_report
    return await finish_first_study(cluster)


async def finish_first_study(cluster):
    await cluster.wait_for_round(0)
    await wait_until_finished(cluster, cluster.lineage[0].study)
    return cluster["node0"].studies()[0]


def sites_that_know_the_count(cluster):
    return [name for name, node in cluster.up.items() if "777" in str(node.status().studies[0].notes)]


@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_report_reaches_result_evidence_and_archive(tmp_path, exchange):
    async with running(tmp_path, **plan(tmp_path, exchange, 3, {}, {}, {})) as cluster:
        view = (await report_from_round_3(cluster)).view
        assert [*view.data.sites] == ["node1"]
        assert view.data.sites["node1"].rounds == (3,)
        assert view.data.sites["node1"].uses_fallback
        assert view.data.validation_changes == (3,)
        assert view.best.version >= 3

        entries = cluster["node0"].lineage(0, view.name)
        assert compare_versions(view, entries[2:4])
        assert not compare_versions(view, entries[3:5])

        await cluster.stop("node1")
        cluster.start("node1")
        await cluster.run(5)
        assert sites_that_know_the_count(cluster) == ["node1"]

        file = tmp_path / "evidence.json"
        file.write_bytes(await read_evidence(cluster, "node2", view.name))
        lines = check.check(file, tmp_path / "c/node0/tls/ca.pem", [])
        assert any("node1" in line and "changed" in line for line in lines)

        cluster["node2"]._services.archive.enable(0)  # as in a cluster with trust anchors
        await submit_request(cluster, "node0", SetStudyState(view.name, "delete"))
        await cluster.until(cluster["node2"].archived_studies)
        assert cluster["node2"].archived_studies()[0].view.data.sites == view.data.sites
        assert "version 2" in view.data.selection_warning
        assert await cluster["node2"].find_model("2", view.name)


@on_virtual_time
async def test_report_stays_at_site_with_epsilon(tmp_path):
    settings = plan(tmp_path, "sum", 3, {}, {}, {})
    async with running(tmp_path, nodes=3, rounds=settings["rounds"], privacy=Privacy("sum", epsilon=8.0)) as cluster:
        view = (await report_from_round_3(cluster)).view
        assert not view.data.sites
        assert view.data.known_from is None
        assert sites_that_know_the_count(cluster) == ["node1"]


@pytest.mark.release
@on_virtual_time
async def test_column_in_another_unit_is_reported_after_change(tmp_path):
    async with running(tmp_path, **plan(tmp_path, "sum", 4, {}, {}, {})) as cluster:
        await cluster.wait_for_round(2)
        assert not warnings(cluster)

        write_table(tmp_path / "2.csv", 2, unit=100)
        view = (await finish_first_study(cluster)).view
        assert view.data.sites["node2"].lacks_validation
        assert [*warnings(cluster)] == ["node2"]
        assert "debt" in warnings(cluster)["node2"]


@pytest.mark.release
@on_virtual_time
async def test_comparison_names_other_split_and_table_that_changed_between_studies(tmp_path):
    async with running(tmp_path, **plan(tmp_path, "sum", 1, {}, {}, {})) as cluster:
        study = (await finish_first_study(cluster)).study

        async def compare_with(name, **options):
            task = replace(study.task, options=OPTIONS | options)
            await start(cluster, "node0", replace(study, name=name, task=task))
            await wait_until_finished(cluster, name)
            return compare_studies(cluster["node0"].studies()).get(study.name, "")

        assert not await compare_with("wider", hidden=[4])
        assert not any(details.view.data.sites for details in cluster["node0"].studies())
        assert "(split" in await compare_with("fewer", numbers=["income"])

        write_table(tmp_path / "2.csv", 7)
        assert "(data" in await compare_with("later")


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_study_has_no_best_model_after_all_sites_have_edited_all_rows(tmp_path, exchange):
    async with running(tmp_path, **plan(tmp_path, exchange, 5, {}, {}, {})) as cluster:
        await cluster.until(lambda: len(cluster.lineage) > 3)
        assert cluster.lineage[3].judged

        for site in range(3):
            write_table(tmp_path / f"{site}.csv", site, unit=1.5)
        view = (await finish_first_study(cluster)).view
        assert [data.lacks_validation for data in view.data.sites.values()] == [True, True, True]
        assert view.best is None


@on_virtual_time
async def test_notices_stay_at_their_site_through_a_restart_until_the_study_is_deleted(tmp_path):
    async with running(tmp_path, **plan(tmp_path, "sum", 3, {}, {}, {})) as cluster:
        details = await finish_first_study(cluster)
        assert not sites_that_know_the_count(cluster)
        reports = cluster["node1"]._services.trainer.data_reports
        reports.add_notices(start_id(details.digest, details.at), {"key": "777 rows"})
        assert sites_that_know_the_count(cluster) == ["node1"]

        await cluster.stop("node1")
        cluster.start("node1")
        await cluster.run(5)
        assert sites_that_know_the_count(cluster) == ["node1"]
        assert "777" not in str(cluster["node1"].status().studies[0].shared_notes)

        await submit_request(cluster, "node0", SetStudyState(details.view.name, "delete"))
        await cluster.until(lambda: not cluster["node1"]._services.trainer.data_reports.notices)
