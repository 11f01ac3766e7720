"""What a whole node serves of an analysis: its result, but never its totals."""

import pytest

from appliance.common.errors import OperatorError
from tests.simulated.virtual.analyses import analysis
from tests.simulated.virtual.analyses_helpers import SITES, SLOW, assert_exact, sums, with_tables
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import start
from tests.simulated.virtual.studies_helpers import lineage, wait_until_finished


@on_virtual_time
async def test_node_serves_the_result_but_no_transcript_and_keeps_its_default_model(tmp_path):
    async with with_tables(tmp_path) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node1", analysis(rounds=SLOW, sites=tuple(SITES[1:])))
        await cluster.until(lambda: sums(cluster) == 1)
        node = cluster["node0"]
        with pytest.raises(OperatorError, match="study wait stats"):
            await node.result("stats")
        await assert_exact(cluster, SITES[1:])

        head, result = lineage(cluster, "stats")[-1], await node.result("stats")
        assert (result.sites, result.sums, result.digest, result.error) == (SITES[1:], 4, head.question.digest, "")
        with pytest.raises(OperatorError, match="not an analysis"):
            await node.result("toy")

        for request in (node.model("stats"), node.find_model("1", "stats"), node.find_model(head.digest, "stats")):
            with pytest.raises(OperatorError, match="study result stats"):
                await request
        with pytest.raises(OperatorError):
            await node.find_model(head.digest)
        assert node.lineage() == node.lineage(study="toy")
        assert (await node.model())[0] == (await node.model("toy"))[0]

        node._services.models.path(head.digest).unlink()
        with pytest.raises(OperatorError, match="use another node"):
            await node.result("stats")
