"""A model's privacy guarantee, as whole nodes commit and show it."""

import pytest
from msgspec.structs import replace

from appliance.common.settings import Privacy
from tests.virtual.cluster import running
from tests.virtual.loop import on_virtual_time
from tests.virtual.test_faulty_sums import all_up, rounds, wait_for_end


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
