"""An analysis with a site whose dry run has failed."""

import pytest

from appliance.sdk.review.builder import build_review
from appliance.site.dry_runs import DryRunResult
from tests.simulated.virtual.analyses import analysis
from tests.simulated.virtual.analyses_helpers import assert_exact, sums, with_tables
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import set_approval, start
from tests.simulated.virtual.studies_helpers import wait_until_finished


@pytest.mark.release
@on_virtual_time
async def test_analysis_names_an_unready_site_until_its_dry_run_passes(tmp_path):
    async with with_tables(tmp_path, asks=["node3"]) as cluster:
        await wait_until_finished(cluster, "toy")
        await start(cluster, "node0", analysis())
        await cluster.run(5)
        readiness = cluster["node2"]._services.trainer.readiness
        readiness.has_trainer = lambda _: True
        key = list(readiness.studies)[-1]
        readiness.on_dry_run(key, DryRunResult(state="failed", problem="missing-dataset"))
        await cluster.run(5)

        details = cluster["node0"].studies()[-1]
        [problem] = details.view.problems
        topics = build_review(details, [], "node0").sections[-1].topics
        assert any(problem.what in topic.texts for topic in topics)

        await set_approval(cluster, "node3", "stats", approves=True)
        await cluster.run(90)
        assert sums(cluster) == 0
        assert cluster["node0"].studies()[-1].view.sites["node2"].absence == "task"
        assert not cluster.find_logs("Resolved: The analysis", "node0")
        assert not cluster.find_logs("Resolved: node2", "node0")
        assert cluster["node1"]._services.trainer.readiness.is_idle

        readiness.on_dry_run(key, DryRunResult(state="ready"))
        await cluster.until(lambda: sums(cluster) > 0, within_s=10)
        await assert_exact(cluster)
