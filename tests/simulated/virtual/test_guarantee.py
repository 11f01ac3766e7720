"""A model's privacy guarantee, as whole nodes commit and show it."""

import pytest
from msgspec.structs import replace

from appliance.protocol.settings import Privacy
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.test_committed_sum import commit_masked_sum
from tests.simulated.virtual.test_faulty_sums import all_up, rounds, wait_for_end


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
