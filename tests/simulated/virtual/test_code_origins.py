"""A node records who proposed a study's code, for commands that run while it is down or after the deletion."""

from appliance.consent.code_origins import ORIGINS_FILE, read_origins
from appliance.protocol.operator_requests import SetApproval
from tests.simulated.virtual.cluster import SLOW_HEARTBEATS, running
from tests.simulated.virtual.loop import on_virtual_time
from tests.simulated.virtual.operators import propose, start, submit_request, toy_study
from tests.simulated.virtual.study_archive_helpers import delete
from tests.simulated.virtual.table_studies import consortium


@on_virtual_time
async def test_record_follows_start_refusal_and_deletion_and_is_repaired(tmp_path):
    async with running(tmp_path, nodes=3, consensus=SLOW_HEARTBEATS) as cluster:
        study = toy_study("theirs", None)

        def recorded(site):
            origins = read_origins(cluster.state_dirs[site])
            return [(each.is_own, each.is_refused, each.is_listed) for each in origins if each.study == study.digest]

        await cluster.wait_for_round(1)
        await start(cluster, "node0", study)
        await cluster.until(lambda: recorded("node0") == [(True, False, True)])
        await cluster.until(lambda: recorded("node1") == [(False, False, True)])

        await submit_request(cluster, "node1", SetApproval(study.name, study.digest, False))
        await cluster.stop("node1")
        (cluster.state_dirs["node1"] / ORIGINS_FILE).write_text("[{")
        cluster.start("node1")
        await cluster.run(10)
        assert recorded("node1") == [(False, True, True)]

        await delete(cluster, "theirs")
        await cluster.until(lambda: recorded("node1") == [(False, True, False)])


@on_virtual_time
async def test_proposal_is_not_recorded_as_the_sites_own_code(tmp_path):
    async with consortium(tmp_path, 3, asking=["node0"]) as (cluster, _):
        await propose(cluster, "node0", toy_study("proposed", None))
        await cluster.until(lambda: [each.is_own for each in read_origins(cluster.state_dirs["node0"])] == [False])
