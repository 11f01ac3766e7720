"""A table changes after its site has trained, and the open round is then interrupted."""

import pytest

from appliance.protocol.operator_requests import SetStudyState
from tests.simulated.virtual.cluster import running
from tests.simulated.virtual.data_checks_helpers import plan, write_table
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import submit_request

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.parametrize("event", ["election", "pause"])
@pytest.mark.parametrize("exchange", ["sum", "sealed"])
@on_virtual_time
async def test_study_continues(tmp_path, exchange, event):
    async with running(tmp_path, **plan(tmp_path, exchange, 6, {}, {}, {}, {})) as cluster:
        await cluster.wait_for_round(2)
        leader = await cluster.wait_for_leader()
        site, absent, _ = sorted(cluster.up.keys() - {leader})
        await cluster.stop(absent)
        await cluster.until(lambda: cluster[site]._core.participant.updates.by_study)

        number = int(site[-1])
        write_table(tmp_path / f"{number}.csv", number, rows=190)
        if event == "election":
            await cluster.stop(leader)
            await cluster.run(10)
            cluster.start(leader)
        else:
            for state in ("pause", "resume"):
                await submit_request(cluster, site, SetStudyState(cluster.lineage[0].study, state))
                await cluster.run(5)

        cluster.start(absent)
        await cluster.wait_for_round(5)
        assert [*cluster[site].studies()[0].view.data.sites] == [site]
