"""A model's privacy guarantee, as whole nodes commit and show it."""

import csv

import pytest
from msgspec.structs import replace
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from appliance.protocol.guarantee import AS_REPORTED
from appliance.protocol.settings import Privacy
from appliance.sdk.node import model_row
from appliance.sdk.tracking.csv_table import render_csv
from appliance.sdk.tracking.results import study_results
from appliance.sdk.tracking.tensorboard_runs import TensorBoardRuns
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.committed_sum_helpers import commit_masked_sum
from tests.simulated.virtual.faulty_sums_helpers import all_up, rounds, wait_for_end
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.study_archive_helpers import archived, consortium, delete


@pytest.mark.release
@on_virtual_time
async def test_epsilon_of_a_plug_in_is_qualified_in_each_output_and_in_the_archive(tmp_path):
    async with consortium(tmp_path, rounds(1), privacy=Privacy("sum", epsilon=1.0)) as cluster:
        node = cluster["node1"]
        [details] = node.studies()
        lineage = node.lineage()
        await delete(cluster)
        await cluster.until(lambda: archived(cluster, "node1"))
        assert archived(cluster, "node1")["toy"].guarantee.reason == AS_REPORTED
        assert node.lineage(study="toy")[-1].guarantee.reason == AS_REPORTED

    assert AS_REPORTED in details.view.text
    assert AS_REPORTED in str(details.view.guarantee)
    assert model_row(lineage[-1])["epsilon_note"] == AS_REPORTED

    results = [*study_results(lineage, by_site=False)]
    rows = csv.DictReader(render_csv(results, {}).splitlines())
    assert {row["epsilon_note"] for row in rows} == {AS_REPORTED}

    runs = TensorBoardRuns(tmp_path / "runs", details)
    runs.update(details, results)
    assert EventAccumulator(runs.location).Reload().SummaryMetadata("epsilon").summary_description == AS_REPORTED


@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_one_site_that_reports_no_epsilon_makes_the_guarantee_unknown(tmp_path, exchange):
    async with running(tmp_path, nodes=3, privacy=Privacy(exchange, epsilon=1.0), rounds=rounds(1)) as cluster:
        await all_up(cluster)
        trainer = cluster["node1"]._services.trainer
        run = trainer.run
        trainer.run = lambda assignment: (result := run(assignment)) and replace(result, epsilon=0.0)
        await wait_for_end(cluster)
        [view] = cluster[cluster.leader].status().studies
        assert (view.guarantee.kind, cluster[cluster.leader].lineage()[-1].epsilon) == ("unknown", None)
        assert view.epsilon > 0


@pytest.mark.ci_cases("0.0")
@pytest.mark.parametrize("epsilon", [0.0, 50.0])
@on_virtual_time
async def test_guarantee_stays_unknown_if_the_leader_dies_after_the_sum(tmp_path, epsilon):
    async with running(tmp_path, nodes=5, privacy=Privacy("sum", epsilon=1.0), rounds=rounds(1)) as cluster:
        await all_up(cluster)
        leader = await cluster.wait_for_leader()
        trainer = cluster[leader]._services.trainer
        run = trainer.run

        def misreport(assignment):
            result = run(assignment)
            return replace(result, epsilon=epsilon) if result and assignment.order.kind == "train" else result

        trainer.run = misreport
        await cluster.until(lambda: len(cluster.lineage) > 1 and not cluster[leader]._core.studies.masked_sum)
        await commit_masked_sum(cluster)
        cluster.kill(leader)
        await cluster.until(lambda: len(cluster.lineage) > 2)
        await cluster.run(1)
        assert cluster.lineage[2].updates == 5
        assert cluster[cluster.leader].status().studies[0].guarantee.kind == "unknown"
